package fusefs

import (
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/posix"
)

// Init implements fuse.RawFileSystem. From now on the kernel may keep what it is told.
func (f *FS) Init(s *fuse.Server) {
	f.server = s
	f.cfg.Volume.KeepAnswers(f.invalidate)
}

// Forget implements fuse.RawFileSystem.
func (f *FS) Forget(ino, lookups uint64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	n := f.nodes[posix.Ino(ino)]
	if n.lookups <= lookups {
		delete(f.nodes, posix.Ino(ino))
		return
	}
	n.lookups -= lookups
	f.nodes[posix.Ino(ino)] = n
}

func (f *FS) knows(ino posix.Ino) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.nodes[ino].lookups > 0
}

// OnUnmount implements fuse.RawFileSystem.
func (f *FS) OnUnmount() {
	f.mu.Lock()
	defer f.mu.Unlock()
	clear(f.nodes) // the kernel does not say that it forgets them
}

// invalidate returns when the kernel answers no more from what it was told of an inode's attributes, and of a name in a directory.
//
// The kernel drops an answer that it asked for before the attributes became invalid, unless it does not know the inode before the
// answer is there: then it has to be told again. For the name it waits until nobody uses the directory. That may be until a change of this
// mount's is answered, which may wait for this one; then the name's time runs out.
func (f *FS) invalidate(ino posix.Ino, name string) {
	f.familiar.recalled(ino, name)
	for f.server.InodeNotify(uint64(ino), -1, 0) == fuse.ENOENT && f.knows(ino) {
		time.Sleep(time.Millisecond)
	}
	if left := time.Until(f.names.until(ino, name)); name != "" && left > 0 {
		f.forgetName(ino, name, left)
	}
}

func (f *FS) forgetName(dir posix.Ino, name string, left time.Duration) {
	done := make(chan struct{})
	go func() { // it ends at the latest when the mount does
		defer close(done)
		f.server.EntryNotify(uint64(dir), name)
	}()
	select {
	case <-done:
	case <-time.After(left):
		f.names.contest(dir)
	}
}
