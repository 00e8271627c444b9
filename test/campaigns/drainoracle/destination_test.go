package drainoracle

import (
	"errors"
	"io/fs"
	"os"
	"testing"

	"golang.org/x/sys/unix"
)

// Only a name that has really gone counts as progress of the drain.
func TestOnlyRemovedNameIsProgress(t *testing.T) {
	dir := t.TempDir()
	if err := os.WriteFile(dir+"/file", nil, 0o644); err != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		name string
		err  error
		want bool
	}{
		{"gone", unix.ENOENT, true},
		{"gone/child", unix.ENOENT, true},
		{"file/child", unix.ENOTDIR, true},
		{"file", unix.ENOENT, false},
		{"gone", unix.EIO, false},
	} {
		if got := wasRemoved(&fs.PathError{Path: dir + "/" + c.name, Err: c.err}); got != c.want {
			t.Errorf("%+v: got %t", c, got)
		}
	}

	if _, err := directory(dir + "/gone").read(); err == nil || errors.Is(err, errAdvanced) {
		t.Errorf("reading a missing destination returned %v", err)
	}
}
