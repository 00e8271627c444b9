package kcache

import (
	"context"
	"io"
	"os"
	"slices"
	"sync"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
)

// File is an open regular file. Its reads return io.EOF if the file ends first.
type File interface {
	Flags() int // as passed to open(2)
	// IsSoleWriter reports whether the file counts as being written only because of this mount.
	IsSoleWriter() bool
	// Peek reads on behalf of the mount, whatever the access mode.
	Peek(ctx context.Context, p []byte, off int64) (int, error)
}

// Inode tracks what the kernel has cached of an inode that it references. It is safe for concurrent use.
type Inode struct {
	conn        *Conn
	node        uint64
	warnOfMerge sync.Once

	mu         sync.Mutex
	attrs      attrState
	pages      pageState
	twins      *twinSet // nil unless the file is open with O_RDWR
	bypasses   bypasses
	files      []File
	truncating int // files with O_TRUNC
	forgotten  bool
}

// NewInode returns the state of an inode of which the kernel knows nothing yet.
func (c *Conn) NewInode(node uint64) *Inode { return &Inode{conn: c, node: node} }

// Forget records that the kernel has dropped the inode.
func (n *Inode) Forget() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.forgotten = true
}

func isWritable(f File) bool { return f.Flags()&syscall.O_ACCMODE != os.O_RDONLY }
func isMappable(f File) bool { return f.Flags()&syscall.O_ACCMODE == os.O_RDWR }

// Open adds a file that was opened with attributes a. It returns the FOPEN flags for the response, and
// what becomes of the cached pages.
func (n *Inode) Open(r Request, f File, a *posix.Attr, mode Mode) (uint32, zones.CacheStatus) {
	isSole := a.Writing && f.IsSoleWriter()
	n.addFile(f)
	n.mu.Lock()
	defer n.mu.Unlock()
	p := &n.pages
	flags := f.Flags()
	now := n.conn.now()
	if flags&os.O_TRUNC != 0 {
		p.impose(r.tid, 0, now)
		// The kernel holds no lock, so it may yet apply the response to a write.
		if p.InUse && now < p.grewAt+grace && p.Threads.hasOther(r.tid, now-grace) {
			p.Doubted = true
			p.DisturbedAt = now
			p.writersAfter = now + 2*grace
		}
	}
	unchanged := p.DataVersion == a.DataVersion+1
	// a.Writing outlasts this mount's last close, which is committed in the background.
	hasWriter := a.Writing && (!isSole || slices.ContainsFunc(n.files, isWritable))
	if !n.conn.Kernel.mayCache(mode, flags, hasWriter) {
		const uncached = fuse.FOPEN_DIRECT_IO | fuse.FOPEN_PARALLEL_DIRECT_WRITES
		if unchanged && !a.Writing { // a write or mmap through this descriptor evicts pages itself
			return uncached | fuse.FOPEN_KEEP_CACHE, zones.Bypass
		}
		return uncached, zones.Bypass
	}
	if !p.InUse {
		p.Contents = stampContents(a)
	}
	wasEmpty := p.DataVersion == 0
	p.DataVersion = a.DataVersion + 1
	p.InUse = true
	switch {
	case wasEmpty:
		return 0, zones.Miss
	case isMappable(f): // pages from before have no twins
	case a.Writing && mode != Always: // the version lacks unreported writes
	case unchanged:
		return fuse.FOPEN_KEEP_CACHE, zones.Revalidated
	}
	return 0, zones.Expired
}

func (n *Inode) addFile(f File) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.files = append(n.files, f)
	if f.Flags()&os.O_TRUNC != 0 {
		n.truncating++
	}
	if isMappable(f) && n.twins == nil {
		n.twins = &twinSet{}
	}
}

// Close removes a file, which must stay readable until then.
func (n *Inode) Close(f File) {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.files = slices.DeleteFunc(n.files, func(other File) bool { return other == f })
	n.pages.InUse = n.pages.InUse && len(n.files) > 0
	if f.Flags()&os.O_TRUNC != 0 {
		n.truncating--
	}
	if n.twins != nil && !slices.ContainsFunc(n.files, isMappable) {
		n.conn.twinBytes.Add(-n.twins.bytes)
		n.twins = nil
		n.bypasses = nil
	}
}

// peek reads through any open file. Without one, it returns io.EOF.
func (n *Inode) peek(ctx context.Context, p []byte, off int64) error {
	err := io.EOF
	for tried := File(nil); ; {
		f := n.findOldestFile()
		if f == nil {
			return io.EOF
		}
		if f == tried { // otherwise it may have failed because it was closed
			return err
		}
		if _, err = f.Peek(ctx, p, off); err == nil {
			return nil
		}
		tried = f
	}
}

func (n *Inode) findOldestFile() File {
	n.mu.Lock()
	defer n.mu.Unlock()
	if len(n.files) == 0 {
		return nil
	}
	return n.files[0]
}
