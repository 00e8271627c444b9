package volume

import (
	"context"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/readahead"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/internal/volume/writeback"
	"github.com/benchfs/benchfs/rpc/wire"
)

// inodeTable holds the regular files that this client has open.
type inodeTable struct {
	data      *chunkio.Client
	readahead *readahead.Pool
	mu        sync.Mutex
	open      map[posix.Ino]*inode

	// These count the calls between beginSizeQuery and its end. A collision of two inodes only costs a commit.
	queriesByInode [256]atomic.Int32
	queriesByName  atomic.Int32
}

// inode is the state shared by all handles of one file.
type inode struct {
	*chunkio.File
	refs    int          // guarded by inodeTable.mu
	readers atomic.Int32 // handles that can read
	size    cachedSize
	writing atomic.Bool   // cached: some client has the file open for writing
	changes atomic.Uint64 // number of data modifications by this client
	setid   atomic.Bool   // cached: setuid or setgid is set
	hasCaps atomic.Bool   // cached: the file has capabilities

	flushErrs writeback.Errors
	stub      atomic.Pointer[wire.StubInfo] // cached, or nil; see Handle.readReleased

	window      readahead.Window
	dataVersion atomic.Uint64 // cached: the highest seen
	writersSeen atomic.Uint64 // number of responses that showed a writer
}

// get returns the inode with a new reference, which the caller releases with put. a holds
// freshly fetched attributes.
func (t *inodeTable) get(layout placement.Layout, a *posix.Attr) *inode {
	t.mu.Lock()
	defer t.mu.Unlock()
	i := t.open[a.Ino]
	if i == nil {
		i = &inode{File: t.data.NewFile(a.Ino, layout)}
		i.window.Open(t.readahead, uint64(a.Ino))
		t.open[a.Ino] = i
	}

	i.markAllDirty(a)
	i.refs++
	i.updateAttr(a)
	return i
}

// markAllDirty makes fsync cover what any client had written when the file had the attributes a. We cannot know what is
// still unsynced, so all of it counts. But a released file is durable, and must not depend on its former nodes.
func (i *inode) markAllDirty(a *posix.Attr) {
	if !a.Released {
		i.Dirty.Add(a.Ino, i.Layout(), 0, a.Size)
	}
}

// retain adds a reference to i. It returns false if the last one is already gone.
func (t *inodeTable) retain(i *inode) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	if i.refs == 0 {
		return false
	}
	i.refs++
	return true
}

func (t *inodeTable) put(i *inode) {
	t.mu.Lock()
	defer t.mu.Unlock()
	i.refs--
	if i.refs == 0 {
		delete(t.open, i.Ino)
		i.window.Close(t.readahead, uint64(i.Ino))
	}
}

const setidBits = syscall.S_ISUID | syscall.S_ISGID

// applyCommand updates the cached state that later writes depend on, if cmd changed an open file. a
// holds the resulting attributes.
func (t *inodeTable) applyCommand(cmd command.Command, a *posix.Attr) {
	t.mu.Lock()
	defer t.mu.Unlock()
	i := t.open[a.Ino]
	if i == nil {
		return
	}
	switch c := cmd.(type) {
	case *command.SetAttr:
		i.setid.Store(a.Mode&setidBits != 0)
		if c.Mask&command.SetSize != 0 {
			i.size.set(a.Size, a.Generation, a.Released)
			i.changes.Add(1)
		}
	case *command.SetXattr:
		if c.Name == posix.XattrCapability {
			i.hasCaps.Store(true)
		}
	}
}

// Privileged reports whether a file is open in this client, has a writer, and is known to have
// setuid, setgid or capabilities that a write may clear.
func (v *Volume) Privileged(ino posix.Ino) bool {
	v.inodes.mu.Lock()
	defer v.inodes.mu.Unlock()
	i := v.inodes.open[ino]
	return i != nil && i.writing.Load() && (i.setid.Load() || i.hasCaps.Load())
}

// updateAttr refreshes the cached state from attributes returned by the leader.
func (i *inode) updateAttr(a *posix.Attr) {
	i.size.set(a.Size, a.Generation, a.Released)

	// This only spares the next read an attempt with a stub that may have been replaced.
	if known := i.stub.Load(); known != nil && known.Attr.Version < a.Version {
		i.stub.Store(nil)
	}

	// Responses can overtake each other.
	for seen := i.dataVersion.Load(); seen < a.DataVersion; seen = i.dataVersion.Load() {
		i.dataVersion.CompareAndSwap(seen, a.DataVersion)
	}

	// A writer's changes are not in the data version yet, and another response may clear the flag before a reader has
	// seen it. The count cannot be undone, so it voids all that was prefetched until now.
	if a.Writing {
		i.writersSeen.Add(1)
	}
	i.writing.Store(a.Writing)
	i.setid.Store(a.Mode&setidBits != 0)
}

// recordWrite records that m has modified the file, which now has at least end bytes.
func (i *inode) recordWrite(m *mutation, end int64) {
	i.size.extend(end, m.start.Grant.Generation)
	i.changes.Add(1)
	i.flushErrs.Failing.Store(false) // the targets accept writes again, so buffering may resume
}

// killPrivileges implements [Handle.KillPrivileges]. It must precede the write, or the new contents could be
// executed with the old privileges.
func (i *inode) killPrivileges(ctx context.Context, s *session.Session, cred *posix.Cred) error {
	setid := cred.UID != 0 && i.setid.Load()
	if !setid && !i.hasCaps.Load() {
		return nil
	}
	kill := &command.SetAttr{At: command.At{Dir: i.Ino}, Mask: command.SetKillPriv, Handle: true}
	if _, err := s.Mutate(ctx, cred, kill); err != nil {
		return err
	}

	// A write by root leaves the setuid and setgid bits alone, so they may still be set for the next writer.
	i.hasCaps.Store(false)
	if setid {
		i.setid.Store(false)
	}
	return nil
}

// cachedSize is a size that a file had in some generation. A file shrinks only with a new generation,
// so the size remains a lower bound until a target reports one.
type cachedSize struct {
	mu         sync.Mutex
	size       int64 // in bytes
	generation uint64
	released   bool // in that generation, so that its chunks must not be read
}

func (c *cachedSize) get() (size int64, generation uint64, released bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.size, c.generation, c.released
}

func (c *cachedSize) bytes() int64 {
	size, _, _ := c.get()
	return size
}

func (c *cachedSize) set(size int64, generation uint64, released bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.size = size
	c.generation = generation
	c.released = released
}

// extend records that the file had at least size bytes in the given generation.
func (c *cachedSize) extend(size int64, generation uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if generation > c.generation || generation == c.generation && size > c.size {
		c.size = size
		c.generation = generation
		c.released = false
	}
}
