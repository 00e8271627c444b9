package state

import (
	"strings"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/blocksum"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// A released file has a stub and a nonzero size, counts as dense, and has no write delegation, unsynced range or
// recorded loss. Its chunks hold data only while it has a fetch or a fence, and never both. Such a fence discards all
// of that data.

// stub is the record of a [posix.Stub]. There may be millions, so its fields share one string, separated by NUL.
type stub struct {
	ino    posix.Ino
	packed string
}

func (s stub) unpack() posix.Stub {
	source, rest, _ := strings.Cut(s.packed, "\x00")
	path, version, _ := strings.Cut(rest, "\x00")
	return posix.Stub{Source: source, Path: path, Version: version}
}

func codeStub(c *codec.Coder, s *stub) {
	codec.Uint(c, &s.ino)
	c.String(&s.packed)
}

// maxStubBytes limits all fields of a stub together. It leaves room for a path in which each byte is escaped, and
// for checksums.
const maxStubBytes = 4*posix.PathMax + blocksum.MaxStubBytes

// MeasureStub returns the total length of the fields of s, in bytes.
func MeasureStub(s posix.Stub) int { return len(s.Source) + len(s.Path) + len(s.Version) }

func isValidStub(s posix.Stub) bool {
	return s.Source != "" && !strings.Contains(s.Source, "\x00") && !strings.Contains(s.Path, "\x00") &&
		MeasureStub(s) <= maxStubBytes
}

// sourceLock records the latest [command.LockSource] of a source.
type sourceLock struct {
	source       string
	session, seq uint64
}

func codeSourceLock(c *codec.Coder, x *sourceLock) {
	c.String(&x.source)
	codec.Uint(c, &x.session)
	codec.Uint(c, &x.seq)
}

func (c *applier) dispatchStub(cmd command.Command) command.Result {
	switch m := cmd.(type) {
	case *command.Import:
		return c.importNames(m)
	case *command.ImportDir:
		return c.importDir(m)
	case *command.LockSource:
		return c.lockSource(m)
	case *command.Release:
		return c.release(m)
	case *command.Redirect:
		return c.redirect(m)
	case *command.BeginFetch:
		return c.beginFetch(m)
	case *command.EndFetch:
		return c.endFetch(m)
	}
	return c.dispatchSnapshot(cmd)
}

// findStub returns the zero value if n is resident.
func (t *tables) findStub(n *inode) posix.Stub {
	if !n.Released {
		return posix.Stub{}
	}
	s, _ := t.stubs.Get(stub{ino: n.Ino})
	return s.unpack()
}

// setStub makes n released, or resident if s is zero. The caller gives n a new version, and deals with its chunks.
func (c *applier) setStub(n *inode, s posix.Stub) {
	c.accountInode(n, -1)
	n.Released = !s.IsZero()
	c.accountInode(n, 1)

	if n.Released {
		c.stubs.Set(stub{n.Ino, s.Source + "\x00" + s.Path + "\x00" + s.Version})
	} else {
		c.deleteStub(n.Ino)
	}
}

func (c *applier) deleteStub(ino posix.Ino) {
	c.stubs.Delete(stub{ino: ino})
	c.fetches.Delete(fetch{ino: ino})
}

// advanceToken is advanceGeneration for a file that is or was just released, and whose contents stay the same.
func (c *applier) advanceToken(n *inode) {
	// A held file is never released. So any snapshot that holds this one reads it through its stub, and needs no
	// shadows.
	n.Generation = command.NewGeneration(c.version, false)
	c.bumpVersion(n)
}

// discardChunks ends any fetch of a released file, and starts a fence that removes all its data from the targets.
func (c *applier) discardChunks(n *inode) {
	c.fetches.Delete(fetch{ino: n.Ino})
	c.advanceToken(n)
	if n.chunks > 0 {
		c.fences.Set(fence{ino: n.Ino, end: n.dataSpan().End})
	}
	c.updateWriting(n)
}

func (c *applier) lockSource(m *command.LockSource) command.Result {
	if c.Session == 0 || !isValidStub(posix.Stub{Source: m.Source}) {
		return fail(syscall.EINVAL)
	}

	// A source lock that was delayed must not admit the commands which a later one of its session has shut out.
	if !c.isSuperseded(m.Source) {
		c.sourceLocks.Set(sourceLock{m.Source, c.Session, c.Seq})
	}
	return command.Result{}
}

// isSuperseded reports whether the command's session has locked source after it sent the command.
func (c *applier) isSuperseded(source string) bool {
	x, _ := c.sourceLocks.Get(sourceLock{source: source})
	return x.session == c.Session && x.seq > c.Seq
}

// checkNewStub checks that the command may give an existing file the stub s.
func (c *applier) checkNewStub(s posix.Stub) syscall.Errno {
	if !isValidStub(s) {
		return syscall.EINVAL
	}
	if x, found := c.sourceLocks.Get(sourceLock{source: s.Source}); !found || x.session != c.Session ||
		c.isSuperseded(s.Source) {
		return command.ErrSourceNotLocked
	}
	return 0
}

func (c *applier) endSourceLocks(ended map[uint64]bool) {
	for _, x := range c.sourceLocks.Items() {
		if ended[x.session] {
			c.sourceLocks.Delete(x)
		}
	}
}

func (c *applier) release(m *command.Release) (r command.Result) {
	if len(m.Files) > command.MaxStubBatch {
		return fail(syscall.E2BIG)
	}
	for _, f := range m.Files {
		if e := c.checkNewStub(f.Stub); e != 0 {
			return fail(e)
		}
	}

	for _, f := range m.Files {
		if n := c.inodes.get(f.Ino); n == nil || n.DataVersion != f.DataVersion || !c.isReleasable(n) {
			continue
		}
		n := c.inodes.edit(f.Ino)
		c.setStub(n, f.Stub)
		c.dropXattr(n, command.XattrFetchNote)

		// The stub has all contents, whatever has happened or will happen to the chunks.
		c.truncateUnsynced(n, 0)
		c.removeLoss(n, 0, posix.FileSizeMax)

		// Programs such as tar take missing blocks for holes, and so would a reader that finds no chunks.
		n.Blocks = denseBlocks(n.Size)
		c.setBlocksStale(n, false)

		c.discardChunks(n)
		r.Applied++
	}
	return r
}

// isReleasable reports whether n's DataVersion covers all acknowledged writes, and no snapshot needs its chunks.
//
// A directory delegation is no obstacle. Its holder can write only under a write delegation, which even a queued create
// records before the file exists here, and loses its cached attributes as after any change by another party.
func (t *tables) isReleasable(n *inode) bool {
	if !n.Mode.IsRegular() || n.Released || n.Size == 0 || n.Nlink == 0 {
		return false
	}

	// A writer counts even without a delegation. It may just have fetched the file in order to get one.
	_, fencing := t.fences.Get(fence{ino: n.Ino})
	return !t.hasWriter(n.Ino) && !fencing && len(t.listDirtyMarkersOf(n.Ino)) == 0 && !t.isHeld(n)
}

func (c *applier) redirect(m *command.Redirect) (r command.Result) {
	if len(m.Files) > command.MaxStubBatch {
		return fail(syscall.E2BIG)
	}
	for _, f := range m.Files {
		if e := c.checkNewStub(f.New); e != 0 {
			return fail(e)
		}
	}

	// The contents stay the same, so a fetch can continue. The new version makes mounts and diffs learn the stub.
	for _, f := range m.Files {
		if n := c.inodes.get(f.Ino); n != nil && n.Released && c.findStub(n) == f.Old {
			n = c.inodes.edit(f.Ino)
			c.setStub(n, f.New)
			c.bumpVersion(n)
			r.Applied++
		}
	}
	return r
}

// StubStatus describes where the contents of an inode are.
type StubStatus struct {
	Attr     posix.Attr // only Ino is set if there is no such inode
	Stub     posix.Stub
	Fetching bool
	Gone     bool // it has no link, and is open nowhere
}

// StubStatus returns the status of any inode number. isOpen is as for [State.CollectableOrphans].
func (s *State) StubStatus(ino posix.Ino, isOpen func(*posix.Attr) bool) StubStatus {
	t := readLock(s)
	defer s.mu.RUnlock()
	return t.findStubStatus(ino, isOpen)
}

func (t *tables) findStubStatus(ino posix.Ino, isOpen func(*posix.Attr) bool) StubStatus {
	n := t.inodes.get(ino)
	if n == nil {
		return StubStatus{Attr: posix.Attr{Ino: ino}, Gone: !t.mayBePendingCreate(ino)}
	}
	_, fetching := t.fetches.Get(fetch{ino: ino})
	gone := n.Nlink == 0 && !t.hasWriter(ino) && !isOpen(&n.Attr)
	return StubStatus{Attr: n.Attr, Stub: t.findStub(n), Fetching: fetching, Gone: gone}
}

// ListStubs examines up to limit stubs, from inode number from on, and returns those of source. next is where to
// continue, or 0 at the end.
func (s *State) ListStubs(source string, from posix.Ino, limit int, isOpen func(*posix.Attr) bool,
) (found []StubStatus, next posix.Ino) {
	t := readLock(s)
	defer s.mu.RUnlock()
	t.stubs.ScanFrom(stub{ino: from}, func(x stub) bool {
		if limit == 0 {
			next = x.ino
			return false
		}

		limit--
		if x.unpack().Source == source {
			found = append(found, t.findStubStatus(x.ino, isOpen))
		}
		return true
	})
	return found, next
}

// CountReleased returns the number and total size of the released regular files.
func (s *State) CountReleased() Usage {
	t := readLock(s)
	defer s.mu.RUnlock()
	return t.released
}
