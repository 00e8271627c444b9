package client

import (
	"io/fs"
	"os"

	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/route"
)

// Errors to test for with errors.Is, in addition to syscall.Errno values and those of io/fs.
var (
	// ErrUnavailable means that the cluster did not complete a call within [Config.Timeout]. A
	// mutation may or may not have been applied. Such errors also match syscall.EIO.
	ErrUnavailable = volume.ErrUnavailable
	// ErrClosed means that the FS or File has been closed.
	ErrClosed = volume.ErrClosed
	// ErrUntrusted means that [Dial] could not authenticate a server, or was rejected by it.
	ErrUntrusted = volume.ErrUntrusted
	// ErrAddress means that an entry of [Config.Servers] is malformed.
	ErrAddress = volume.ErrAddress
)

func pathError(op, name string, err error) error {
	if err == nil {
		return nil
	}
	return &fs.PathError{Op: op, Path: name, Err: route.ToErrno(err)}
}

func linkError(op, from, to string, err error) error {
	if err == nil {
		return nil
	}
	return &os.LinkError{Op: op, Old: from, New: to, Err: route.ToErrno(err)}
}
