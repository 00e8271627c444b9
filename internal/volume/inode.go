package volume

import (
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// inodeTable holds the regular files that this client has open.
type inodeTable struct {
	cluster *cluster
	mu      sync.Mutex
	open    map[posix.Ino]*inode
}

// inode is the state shared by all handles of one file.
type inode struct {
	file
	refs     int           // guarded by inodeTable.mu
	size     atomic.Int64  // cached size; other clients may have changed it
	writing  atomic.Bool   // cached: some client has the file open for writing
	changes  atomic.Uint64 // number of data modifications by this client
	setid    atomic.Bool   // cached: setuid or setgid is set
	hasCaps  atomic.Bool   // cached: the file has capabilities
	mtimeSet atomic.Bool   // mtime was set explicitly and stays fixed until a write is reported
	dirty    dirtySet
	writes   writeState
}

// get returns the inode of f with a new reference, which the caller releases with put. a holds
// freshly fetched attributes.
func (t *inodeTable) get(f file, a *posix.Attr) *inode {
	t.mu.Lock()
	defer t.mu.Unlock()
	i := t.open[f.ino]
	if i == nil {
		i = &inode{file: f, dirty: dirtySet{cluster: t.cluster}}
		i.writes.init(f, a)
		if t.open == nil {
			t.open = map[posix.Ino]*inode{}
		}
		t.open[f.ino] = i
	}
	i.dirty.add(f, 0, a.Size) // any client may have left unsynced data
	i.refs++
	i.updateAttr(a)
	return i
}

func (t *inodeTable) put(i *inode) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if i.refs--; i.refs == 0 {
		delete(t.open, i.ino)
	}
}

// count returns the number of open files.
func (t *inodeTable) count() int64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return int64(len(t.open))
}

// adoptMtime calls writeState.adoptMtime if the file is open.
func (t *inodeTable) adoptMtime(a *posix.Attr, sentAt posix.Time) {
	t.mu.Lock()
	i := t.open[a.Ino]
	t.mu.Unlock()
	if i != nil {
		i.writes.adoptMtime(a.Mtime, sentAt)
	}
}

// takeUnreported returns and resets the unreported writes of all open files.
func (t *inodeTable) takeUnreported() (all []command.WriteReport) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, i := range t.open {
		if i.writes.currentVersion() == 0 {
			continue // its async create has not committed yet
		}
		if w := i.writes.take(i.ino); w.Mtime != 0 {
			all = append(all, w)
		}
	}
	return all
}

// observeVersion records an inode version if the file is open.
func (t *inodeTable) observeVersion(ino posix.Ino, version uint64) {
	t.mu.Lock()
	i := t.open[ino]
	t.mu.Unlock()
	if i != nil {
		i.writes.observeVersion(version)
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
		i.writes.observeVersion(a.Version)
		i.setid.Store(a.Mode&setidBits != 0)
		if c.Mask&(command.SetMtime|command.SetMtimeNow) != 0 {
			i.mtimeSet.Store(true)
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

// modified reports whether a file is open and this client has modified its data.
func (t *inodeTable) modified(ino posix.Ino) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	i := t.open[ino]
	return i != nil && i.changes.Load() > 0
}

// recordTruncate calls inode.recordTruncate if the file is open.
func (t *inodeTable) recordTruncate(size int64, a *posix.Attr) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if i := t.open[a.Ino]; i != nil {
		i.recordTruncate(size, a)
	}
}

// updateAttr refreshes the cached state from attributes returned by the leader.
func (i *inode) updateAttr(a *posix.Attr) {
	i.size.Store(a.Size)
	i.writing.Store(a.Writing)
	i.setid.Store(a.Mode&setidBits != 0)
	i.writes.observeVersion(a.Version)
}

// recordWrite records an acknowledged write of n bytes at off. version is the inode version from
// before the write was sent.
func (i *inode) recordWrite(off, n int64, version uint64) {
	storeMax(&i.size, off+n)
	i.writes.recordWrite(off, n, version)
	i.changes.Add(1)
}

// recordTruncate records that this client set the file size. a holds the resulting attributes.
func (i *inode) recordTruncate(size int64, a *posix.Attr) {
	i.size.Store(size)
	i.writes.recordTruncate(size, a.Version)
	i.changes.Add(1)
}

// storeMax atomically sets a to the maximum of a and v.
func storeMax(a *atomic.Int64, v int64) {
	for old := a.Load(); old < v; old = a.Load() {
		if a.CompareAndSwap(old, v) {
			return
		}
	}
}
