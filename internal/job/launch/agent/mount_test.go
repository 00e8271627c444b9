package agent

import (
	"fmt"
	"os"
	"strings"
	"testing"
)

func TestLockOfMountPointNamesItsHolder(t *testing.T) {
	dir := t.TempDir()
	lock, err := lockMountPoint(dir)
	if err != nil {
		t.Fatal(err)
	}
	defer lock.Close()

	want := fmt.Sprintf("process %d of user %d", os.Getpid(), os.Geteuid())
	if _, err := lockMountPoint(dir); err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want an error with %q", err, want)
	}
}
