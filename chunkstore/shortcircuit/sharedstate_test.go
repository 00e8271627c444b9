package shortcircuit

import (
	"errors"
	"testing"

	"golang.org/x/sys/unix"
)

func TestUnknownSealIsLeftOut(t *testing.T) {
	fd, err := unix.MemfdCreate("test", unix.MFD_CLOEXEC|unix.MFD_ALLOW_SEALING)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = unix.Close(fd) }()
	const unknownSeal = 1 << 30
	if err := errors.Join(unix.Ftruncate(fd, 1), addSeals(fd, unknownSeal)); err != nil {
		t.Fatal(err)
	}
	if err := unix.Ftruncate(fd, 0); !errors.Is(err, unix.EPERM) {
		t.Errorf("shrinking: %v, want EPERM", err)
	}
}
