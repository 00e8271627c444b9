// Package access locates and opens the store that an address names, so that callers need not know its kind.
package access

import (
	"context"
	"errors"
	"os"
	"path"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/dir"
	"github.com/benchfs/benchfs/internal/job/store/s3"
)

// Locate returns the location of an address, which need not exist. It verifies that a bucket can be listed.
func Locate(ctx context.Context, external string) (store.Location, error) {
	l, err := store.Resolve(ctx, external)
	if err != nil || !l.IsS3() {
		return l, err
	}

	err = s3.Connect(ctx, &l)
	return l, err
}

// LocateSource is like [Locate] for something that must exist and be readable. If that is one file or object, it
// returns the location of its directory, and its name for [store.Options.Only]. Errors do not name the source, and
// match [fs.ErrNotExist] if it is missing.
func LocateSource(ctx context.Context, external string) (l store.Location, only string, err error) {
	l, err = store.Resolve(ctx, external)
	if err != nil {
		return l, "", err
	}

	var isFile bool
	if l.IsS3() {
		isFile, err = s3.ConnectSource(ctx, &l)
	} else {
		isFile, err = inspectPath(external)
	}
	if err != nil || !isFile {
		return l, "", err
	}

	parent, only := path.Split(l.String())
	if parent != "/" {
		parent = strings.TrimSuffix(parent, "/")
	}
	l.Path = store.RawString(parent)
	return l, only, nil
}

func inspectPath(name string) (isFile bool, _ error) {
	info, err := os.Stat(name)
	switch {
	case err != nil:
		return false, store.DropPath(err)
	case info.IsDir():
		return false, unix.Access(name, unix.R_OK|unix.X_OK)
	case info.Mode().IsRegular():
		return true, unix.Access(name, unix.R_OK)
	}
	return false, errors.New("not a directory or a regular file")
}

// Open opens a store without options, with this process's user and AWS credentials. The caller must close it. Errors do
// not name the location.
func Open(l store.Location) (store.Store, error) { return new(Opener).Open(l, store.Options{}) }

// Create is like [Open], but first creates a missing directory and its parents.
func Create(l store.Location) (store.Store, error) {
	if !l.IsS3() {
		if err := os.MkdirAll(l.String(), 0o777); err != nil {
			return nil, err
		}
	}
	return Open(l)
}

// Opener opens stores that share their connections to S3 and their credentials. The zero value is ready, and it is safe
// for concurrent use.
type Opener struct {
	clients s3.Clients
}

// Open is like the function [Open], with options.
func (o *Opener) Open(l store.Location, options store.Options) (store.Store, error) {
	if l.IsS3() {
		b, err := o.clients.Open(l, options)
		if err != nil {
			return nil, err
		}
		return b, nil
	}

	t, err := dir.OpenTree(l, options)
	if err != nil {
		return nil, err
	}
	return t, nil
}
