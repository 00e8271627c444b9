package posixtest

import (
	"os"
	"testing"
)

// TestLocal holds the table itself to the truth: what a local file system answers.
func TestLocal(t *testing.T) {
	if os.Getuid() != 0 {
		t.Skip("only root can call as others")
	}
	if n := Count(); n < 600 {
		t.Errorf("%d cases", n)
	}
	Run(t, true, func(t *testing.T) FS {
		l, err := OpenLocal(t.TempDir())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(l.Close)
		return l
	})
}
