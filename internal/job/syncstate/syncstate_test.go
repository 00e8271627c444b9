package syncstate

import (
	"errors"
	"fmt"
	"slices"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// fakeFS holds attributes, and refuses changes once it has made as many as it may.
type fakeFS struct {
	attrs   map[string][]byte
	changes int // that are left; negative for no limit
	written int // bytes
}

func newFakeFS() *fakeFS { return &fakeFS{attrs: map[string][]byte{}, changes: -1} }

func (f *fakeFS) Getxattr(name, attr string) ([]byte, error) {
	if value, ok := f.attrs[name+attr]; ok {
		return value, nil
	}
	return nil, syscall.ENODATA
}

func (f *fakeFS) Setxattr(name, attr string, value []byte, flags int) error {
	switch {
	case f.changes == 0:
		return syscall.EIO
	case len(value) > posix.XattrSizeMax:
		return syscall.E2BIG
	case flags == unix.XATTR_CREATE && f.attrs[name+attr] != nil:
		return syscall.EEXIST
	}
	f.changes--
	f.written += len(value)
	f.attrs[name+attr] = slices.Clone(value)
	return nil
}

func (f *fakeFS) Removexattr(name, attr string) error {
	if f.changes == 0 {
		return syscall.EIO
	}
	f.changes--
	delete(f.attrs, name+attr)
	return nil
}

func must(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

func TestTransfersShareMergeBase(t *testing.T) {
	const files = 9000
	fsys := newFakeFS()
	var writers []*MergeBase
	for _, dir := range []string{"/", "/", "/a"} {
		b, err := Load(fsys, dir, nil)
		must(t, err)
		writers = append(writers, b)
	}
	writers[0].AddDir("/src", "/a")
	writers[0].AddExclusion("/src/out")
	for i := range files {
		b := writers[i/100%len(writers)]
		b.AddFile(fmt.Sprint("/src/", i), fmt.Sprint("/a/", i), fmt.Sprint(i), State(i+1))
		if i%100 == 99 {
			must(t, b.Save(fsys))
		}
	}

	b, err := LoadWithAncestors(fsys, "/a/b")
	must(t, err)
	for i := range files {
		r, _ := b.Find(fmt.Sprint("/src/", i), fmt.Sprint("/a/", i))
		if r.Ours != State(i+1) || !r.HasVersion(fmt.Sprint(i)) || r.HasVersion("other") || !b.HasState(r.Ours) {
			t.Fatalf("file %d has the record %+v", i, r)
		}
	}
	for dir, want := range map[string]bool{"/src": true, "/src/new": true, "/src/out/x": false, "s3:/b": false} {
		if b.Covers(dir) != want {
			t.Errorf("Covers(%s) is not %t", dir, want)
		}
	}
}
