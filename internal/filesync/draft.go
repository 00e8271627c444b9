package filesync

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"strings"
	"syscall"
	"time"
)

// cleanupTime bounds the removal of what an interrupted copy left.
const cleanupTime = 5 * time.Second

// inPlace is a file that is written under its own name.
type inPlace struct {
	File
	fsys FS
	name string
	made bool // by Create, with the right mode
}

// Commit implements [Draft].
func (p *inPlace) Commit(mode fs.FileMode, mtime time.Time) error {
	err := p.Close()
	if err != nil || mtime.IsZero() {
		return err
	}
	if p.made {
		return p.fsys.Chtimes(p.name, time.Time{}, mtime)
	}
	err = dress(p.fsys, p.name, mode, mtime)
	if errors.Is(err, fs.ErrPermission) {
		return nil // another user's file, who lets us write to it
	}
	return err
}

// Discard implements [Draft].
func (p *inPlace) Discard() {
	_ = p.Close()
	if p.made {
		discard(p.fsys, p.name)
	}
}

// dress gives a file that is written its mode and time.
func dress(fsys FS, name string, mode fs.FileMode, mtime time.Time) error {
	if err := fsys.Chmod(name, mode); err != nil {
		return err
	}
	return fsys.Chtimes(name, time.Time{}, mtime)
}

// discard removes what a copy has left that failed. The user is told of that, and not of what fails here.
func discard(fsys FS, name string) {
	ctx, cancel := context.WithTimeout(context.Background(), cleanupTime) // the copy's own context may have ended
	defer cancel()
	_ = fsys.WithContext(ctx).Remove(name)
}

// replaceable reports whether a new file can take the place of the one that info describes without anybody noticing anything but the
// content: it is the user's own, and has one name and no extended attributes.
func replaceable(fsys FS, name string, info fs.FileInfo) bool {
	a := Attr(info)
	if !info.Mode().IsRegular() || a.Nlink > 1 || int(a.UID) != os.Geteuid() || int(a.GID) != os.Getegid() {
		return false
	}
	attrs, err := xattrNames(fsys, name)
	return err == nil && len(attrs) == 0
}

// mayBeFile refuses names that only a directory can have.
func mayBeFile(name string) error {
	if strings.HasSuffix(name, "/") {
		return &fs.PathError{Op: "create", Path: name, Err: syscall.ENOTDIR}
	}
	return nil
}

// Failed ends a draft that could not be written, and returns err with the name that the file was to have.
func Failed(d Draft, name string, err error) error {
	d.Discard()
	var at *fs.PathError
	switch {
	case !errors.As(err, &at):
		return &fs.PathError{Op: "write", Path: name, Err: err}
	case at.Path == d.Name():
		return &fs.PathError{Op: at.Op, Path: name, Err: at.Err}
	}
	return err
}
