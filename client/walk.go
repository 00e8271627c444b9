package client

import (
	"io/fs"
	"path"
	"slices"
	"sync"
)

// walkPrefetch is the number of upcoming directories that are listed ahead of the walk.
const walkPrefetch = 8

// WalkDir walks the tree at root like filepath.WalkDir: it calls fn serially in lexical order and
// does not follow symbolic links. Listings are prefetched, so they may not reflect changes made by
// fn.
func (f *FS) WalkDir(root string, fn fs.WalkDirFunc) error {
	return fs.WalkDir(&walkFS{ioFS: ioFS{f}, pending: []listing{{name: root}}}, root, fn)
}

// walkFS serves one fs.WalkDir, whose order of requests it anticipates. It accepts all paths that an FS does.
type walkFS struct {
	ioFS
	pending []listing // directories that the walk has yet to reach; the next is last
}

// listing is a ReadDir in the background.
type listing struct {
	name string
	wait func() ([]fs.DirEntry, error) // nil until it has started
}

// Stat is called only for the root. It avoids Lstat, whose cached result could make the walk follow a symbolic link
// that has replaced a directory.
func (w *walkFS) Stat(name string) (fs.FileInfo, error) {
	r, err := w.fs.lookup(name, true)
	if err != nil {
		return nil, pathError("lstat", name, err)
	}
	return newFileInfo(name, r.Attr), nil
}

func (w *walkFS) ReadDir(name string) ([]fs.DirEntry, error) {
	last := len(w.pending) - 1

	// Directories above the requested one on the stack have been skipped by the walk, as after fs.SkipDir.
	for w.pending[last].name != name {
		last--
	}
	w.prefetch(w.pending[:last+1])
	entries, err := w.pending[last].wait()

	// The subdirectories take this directory's place. They are pushed in reverse, so that the first is on top.
	w.pending = slices.Delete(w.pending, last, len(w.pending))
	for _, e := range slices.Backward(entries) {
		if e.IsDir() {
			w.pending = append(w.pending, listing{name: path.Join(name, e.Name())})
		}
	}
	w.prefetch(w.pending)
	return entries, err
}

// prefetch starts the listings at the top of stack.
func (w *walkFS) prefetch(stack []listing) {
	next := stack[max(len(stack)-walkPrefetch, 0):]
	for i, l := range slices.Backward(next) {
		if l.wait == nil {
			read := sync.OnceValues(func() ([]fs.DirEntry, error) { return w.fs.ReadDir(l.name) })
			next[i].wait = read
			go func() { _, _ = read() }() // wait returns the results
		}
	}
}
