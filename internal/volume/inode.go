package volume

import (
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// inodes are the regular files that this client has open.
type inodes struct {
	cluster *cluster
	mu      sync.Mutex
	open    map[posix.Ino]*inode
}

// inode is what the handles of one file share.
type inode struct {
	file
	refs    int           // guarded by inodes.mu
	size    atomic.Int64  // as last heard or written; others may have changed it since
	writing atomic.Bool   // as last heard: someone has it open for writing
	changes atomic.Uint64 // of the data by this client
	setid   atomic.Bool   // as last heard: it is setuid or setgid,
	capable atomic.Bool   // or has capabilities
	dated   atomic.Bool   // this client has set its mtime, which stays until the cluster hears of a write
	dirty   dirty
	account account
}

// get returns the file's inode for one more handle, whose owner calls put. a is what the cluster told just now.
func (t *inodes) get(f file, a *posix.Attr) *inode {
	t.mu.Lock()
	defer t.mu.Unlock()
	i := t.open[f.ino]
	if i == nil {
		i = &inode{file: f, dirty: dirty{cluster: t.cluster}}
		i.account.begin(f, a)
		if t.open == nil {
			t.open = map[posix.Ino]*inode{}
		}
		t.open[f.ino] = i
	}
	i.dirty.add(f, 0, a.Size) // anyone may have written it without a flush
	i.refs++
	i.heard(a)
	return i
}

func (t *inodes) put(i *inode) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if i.refs--; i.refs == 0 {
		delete(t.open, i.ino)
	}
}

// count returns how many files are open.
func (t *inodes) count() int64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	return int64(len(t.open))
}

// saw is account's for a file that may be open.
func (t *inodes) saw(a *posix.Attr, asked posix.Time) {
	t.mu.Lock()
	i := t.open[a.Ino]
	t.mu.Unlock()
	if i != nil {
		i.account.saw(a.Mtime, asked)
	}
}

// grown returns what the cluster has yet to hear of files that stay open.
func (t *inodes) grown() (all []command.Written) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, i := range t.open {
		if i.account.known() == 0 {
			continue // it was promised, and is not made yet
		}
		if w := i.account.take(i.ino); w.Mtime != 0 {
			all = append(all, w)
		}
	}
	return all
}

// learn notes a newer version of a file that may be open.
func (t *inodes) learn(ino posix.Ino, version uint64) {
	t.mu.Lock()
	i := t.open[ino]
	t.mu.Unlock()
	if i != nil {
		i.account.learn(version)
	}
}

const setidBits = syscall.S_ISUID | syscall.S_ISGID

// set notes what a command of this client has done to a file that may be open, as far as the next write has to know. a is its result.
func (t *inodes) set(cmd command.Command, a *posix.Attr) {
	t.mu.Lock()
	defer t.mu.Unlock()
	i := t.open[a.Ino]
	if i == nil {
		return
	}
	switch c := cmd.(type) {
	case *command.SetAttr:
		i.account.learn(a.Version)
		i.setid.Store(a.Mode&setidBits != 0)
		if c.Mask&(command.SetMtime|command.SetMtimeNow) != 0 {
			i.dated.Store(true)
		}
	case *command.SetXattr:
		if c.Name == posix.XattrCapability {
			i.capable.Store(true)
		}
	}
}

// Privileged reports whether a file is open here and being written, and is known to have privileges that a write may take from it.
func (v *Volume) Privileged(ino posix.Ino) bool {
	v.inodes.mu.Lock()
	defer v.inodes.mu.Unlock()
	i := v.inodes.open[ino]
	return i != nil && i.writing.Load() && (i.setid.Load() || i.capable.Load())
}

// changed reports whether a file is open and its data was changed through it.
func (t *inodes) changed(ino posix.Ino) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	i := t.open[ino]
	return i != nil && i.changes.Load() > 0
}

// cut notes that this client has set the size of a file that it may have open.
func (t *inodes) cut(size int64, a *posix.Attr) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if i := t.open[a.Ino]; i != nil {
		i.cut(size, a)
	}
}

// heard notes what the cluster told of the file.
func (i *inode) heard(a *posix.Attr) {
	i.size.Store(a.Size)
	i.writing.Store(a.Writing)
	i.setid.Store(a.Mode&setidBits != 0)
	i.account.learn(a.Version)
}

// wrote notes that n bytes at off are with the targets; version is the inode's from before they were sent.
func (i *inode) wrote(off, n int64, version uint64) {
	raise(&i.size, off+n)
	i.account.wrote(off, n, version)
	i.changes.Add(1)
}

// cut notes that this client has set the file's size; a is the result.
func (i *inode) cut(size int64, a *posix.Attr) {
	i.size.Store(size)
	i.account.cut(size, a.Version)
	i.changes.Add(1)
}

// raise makes a at least v.
func raise(a *atomic.Int64, v int64) {
	for old := a.Load(); old < v; old = a.Load() {
		if a.CompareAndSwap(old, v) {
			return
		}
	}
}
