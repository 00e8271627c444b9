package client

import (
	"errors"
	"io/fs"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/rpc/wire"
)

func TestErrorsLookLikePackageOS(t *testing.T) {
	err := pathError("open", "/a", wire.Fail(syscall.ENOENT))
	if !errors.Is(err, fs.ErrNotExist) {
		t.Errorf("%v is not fs.ErrNotExist", err)
	}
	if got, want := err.Error(), "open /a: no such file or directory"; got != want {
		t.Errorf("text %q, want %q", got, want)
	}
}
