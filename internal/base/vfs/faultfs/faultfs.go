// Package faultfs injects errors and latency into a [vfs.FS] for tests.
package faultfs

import (
	"io/fs"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/base/vfs"
)

// Op identifies a file system operation.
type Op string

// The operations of [vfs.FS] and [vfs.File].
const (
	Open     Op = "open"
	Mkdir    Op = "mkdir"
	Rename   Op = "rename" // matched against the old path
	Link     Op = "link"   // matched against the new path
	Remove   Op = "remove"
	ReadDir  Op = "readdir"
	Stat     Op = "stat"
	SyncDir  Op = "syncdir"
	Free     Op = "free"
	Read     Op = "read"
	Write    Op = "write"
	Sync     Op = "sync"
	Truncate Op = "truncate"
	Allocate Op = "allocate"
	Punch    Op = "punch"
)

// Fault describes an injected error or delay. Zero-valued filters match every call.
type Fault struct {
	Op    Op            // only this operation
	Name  string        // only files whose path contains this
	After int           // number of matching calls to skip first
	Times int           // number of calls to affect; 0 means all
	Delay time.Duration // applied before the call proceeds or fails
	Err   error         // error to return; nil only delays the call
}

// FS wraps a file system and applies the injected faults.
//
// A failed write stores the first half of its data. If the base is a memfs, a failed sync marks the
// dirty data clean, so a second sync succeeds without persisting it.
type FS struct {
	base   vfs.FS
	mu     sync.Mutex
	faults []*activeFault
}

type activeFault struct {
	Fault
	seen, hits int
}

// New returns a file system without faults.
func New(base vfs.FS) *FS { return &FS{base: base} }

// Inject adds a fault. The returned function reports how many times it has fired.
func (f *FS) Inject(fault Fault) (hits func() int) {
	a := &activeFault{Fault: fault}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.faults = append(f.faults, a)
	return func() int {
		f.mu.Lock()
		defer f.mu.Unlock()
		return a.hits
	}
}

// Heal removes every fault.
func (f *FS) Heal() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.faults = nil
}

// check applies the first matching fault.
func (f *FS) check(op Op, name string) error {
	delay, err := f.match(op, name)
	if delay > 0 {
		time.Sleep(delay)
	}
	if err != nil {
		return &fs.PathError{Op: string(op), Path: name, Err: err}
	}
	return nil
}

func (f *FS) match(op Op, name string) (time.Duration, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, a := range f.faults {
		if a.Op != "" && a.Op != op || !strings.Contains(filepath.ToSlash(name), a.Name) {
			continue
		}
		a.seen++
		if a.seen > a.After && (a.Times == 0 || a.hits < a.Times) {
			a.hits++
			return a.Delay, a.Err
		}
	}
	return 0, nil
}

// OpenFile implements [vfs.FS].
func (f *FS) OpenFile(name string, flag int, perm fs.FileMode) (vfs.File, error) {
	if err := f.check(Open, name); err != nil {
		return nil, err
	}
	h, err := f.base.OpenFile(name, flag, perm)
	if err != nil {
		return nil, err
	}
	return &file{File: h, fs: f, name: name}, nil
}

// MkdirAll implements [vfs.FS].
func (f *FS) MkdirAll(name string, perm fs.FileMode) error {
	if err := f.check(Mkdir, name); err != nil {
		return err
	}
	return f.base.MkdirAll(name, perm)
}

// Rename implements [vfs.FS].
func (f *FS) Rename(oldname, newname string) error {
	if err := f.check(Rename, oldname); err != nil {
		return err
	}
	return f.base.Rename(oldname, newname)
}

// Link implements [vfs.FS].
func (f *FS) Link(oldname, newname string) error {
	if err := f.check(Link, newname); err != nil {
		return err
	}
	return f.base.Link(oldname, newname)
}

// Remove implements [vfs.FS].
func (f *FS) Remove(name string) error {
	if err := f.check(Remove, name); err != nil {
		return err
	}
	return f.base.Remove(name)
}

// ReadDir implements [vfs.FS].
func (f *FS) ReadDir(name string) ([]fs.DirEntry, error) {
	if err := f.check(ReadDir, name); err != nil {
		return nil, err
	}
	return f.base.ReadDir(name)
}

// Stat implements [vfs.FS].
func (f *FS) Stat(name string) (fs.FileInfo, error) {
	if err := f.check(Stat, name); err != nil {
		return nil, err
	}
	return f.base.Stat(name)
}

// SyncDir implements [vfs.FS].
func (f *FS) SyncDir(name string) error {
	if err := f.check(SyncDir, name); err != nil {
		return err
	}
	return f.base.SyncDir(name)
}

// Free implements [vfs.FS].
func (f *FS) Free(name string) (free, total int64, err error) {
	if err := f.check(Free, name); err != nil {
		return 0, 0, err
	}
	return f.base.Free(name)
}
