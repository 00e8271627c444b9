package fusefs

import (
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
)

// newBareFS returns a file system without a volume, of which the kernel references the given inodes.
func newBareFS(inodes ...posix.Ino) *FS {
	f := &FS{root: posix.RootIno, started: time.Now(), inodes: map[posix.Ino]*kernelInode{posix.RootIno: {}}}
	f.kernel = newKernel(fuse.CAP_MAX_PAGES, maxRequestBytes, pageSize)
	for _, ino := range inodes {
		f.inodes[ino] = &kernelInode{lookups: 1}
	}
	return f
}

// sendAttr accounts for a getattr response, and reports whether a recall would make the kernel discard it.
func sendAttr(f *FS, tid uint32, a posix.Attr, timeout time.Duration) (ttl time.Duration, discardable bool) {
	ttl = f.lendAttr(tid, &a, &volume.Lease{}, timeout)
	f.recordAttr(&a, false)
	return ttl, time.Since(f.started) < f.inode(a.Ino).lentUntil
}

// If the kernel discards new permissions, it checks the old ones. Those of a new mount refuse everyone.
func TestRecallKeepsNewPermissions(t *testing.T) {
	const mode = syscall.S_IFDIR | 0o700
	for name, a := range map[string]posix.Attr{
		"first access to the root": {Ino: posix.RootIno, Mode: mode},
		"remote chmod":             {Ino: 2, Mode: mode | 0o77},
		"remote chown":             {Ino: 2, Mode: mode, UID: 1},
		"remote chgrp":             {Ino: 2, Mode: mode, GID: 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			f := newBareFS(2)
			if ttl, _ := sendAttr(f, 1, posix.Attr{Ino: 2, Mode: mode}, pathWalkTimeout); ttl == 0 {
				t.Error("the first lookup of a directory has no timeout")
			}
			time.Sleep(100 * time.Millisecond) // until the leader leases a changed inode
			for tid := uint32(1); tid <= 3; tid++ {
				if ttl, discardable := sendAttr(f, tid, a, time.Minute); ttl != 0 || discardable {
					t.Errorf("%s: thread %d: timeout %v, discardable %v, want neither", name, tid, ttl, discardable)
				}
			}
			for tid := uint32(3); tid <= 4; tid++ {
				if ttl, discardable := sendAttr(f, tid, a, time.Minute); ttl != time.Minute || !discardable {
					t.Errorf("%s: once applied: timeout %v, discardable %v, want both", name, ttl, discardable)
				}
			}
		})
	}
}
