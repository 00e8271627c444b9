package filemode

import (
	"io/fs"
	"syscall"
	"testing"
)

func TestModes(t *testing.T) {
	for _, m := range []fs.FileMode{0o644, 0o777 | fs.ModeSetuid, 0o2 | fs.ModeSetgid | fs.ModeSticky} {
		if got := FromPosix(ToPosix(m)); got != m {
			t.Errorf("%v comes back as %v", m, got)
		}
	}
	if got := FromPosix(syscall.S_IFCHR | 0o600); got != fs.ModeDevice|fs.ModeCharDevice|0o600 {
		t.Errorf("character device = %v", got)
	}
}
