package fusefs

import (
	"context"
	"fmt"
	"maps"
	"math"
	"path"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/memstore"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/fusefs/fusedev"
	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
	"github.com/benchfs/benchfs/internal/volume/account"
	"github.com/benchfs/benchfs/internal/volume/session"
)

// A job's mount can be served by several processes in turn; see docs/decisions/0063-restart-mounts.md. What kcache knew
// of a file's pages dies with a process. So the node ID of a regular file includes the number of the process, and the
// next one gets a new inode in the kernel. All other nodes keep their IDs, and thus remain working directories.
const (
	// incarnationShift leaves room for more inode numbers than a job can use.
	incarnationShift = 48
	inoMask          = 1<<incarnationShift - 1

	// maxIncarnation stays below the bit that marks attached nodes.
	maxIncarnation = 1<<(62-incarnationShift) - 1
)

// Records is what a process leaves for the next one on the same mount.
type Records struct {
	Volume                    session.Records
	Requests, Names, Attached *memstore.Table
	Mappable                  *memstore.Table // the node of each handle that can be mapped for writing
	Lost                      *memstore.Table // paths; see [FS.ListLost]
	Refused                   *memstore.Table // inodes, with their paths if known; see [FS.ListRefused]
}

// Connection is the kernel's end of a mount.
type Connection struct {
	FD   int    // of /dev/fuse
	Init []byte // the kernel's first request
}

// FindOrphans returns the requests on a connection whose process has been killed.
func (r *Records) FindOrphans(c *Connection) fusedev.Orphans {
	o := fusedev.Orphans{FD: c.FD, MaxWrite: maxRequestBytes, Requests: r.Requests}
	o.DropPages = func(node uint64) { r.Volume.Changes.Add("", node&inoMask) }
	o.RefuseWrite = func(node uint64) { r.Refused.Add("", node&inoMask) }
	return o
}

// succession is what a mount knows of its earlier processes. It is nil except in a job, and implements
// [fusedev.StaleFiles].
type succession struct {
	cfg       *Config
	tag       uint64 // of this process, in node IDs
	records   *Records
	hasLosses atomic.Bool
	mappable  []memstore.Record // of earlier processes
	refused   refusals

	mu      sync.Mutex // guards the fields below; held while a loss is reported
	lost    map[string]bool
	dropped map[uint64]bool // the nodes whose pages were dropped
}

// KeepRecords continues from what earlier processes have left in r, and keeps it up to date. It must precede
// [FS.Mount]. incarnation is the number of this process, from 1.
func (f *FS) KeepRecords(ctx context.Context, r *Records, incarnation int) error {
	if incarnation > maxIncarnation {
		return fmt.Errorf("the mount has been started %d times", maxIncarnation)
	}
	f.tag = uint64(incarnation) << incarnationShift
	f.handles.last = f.tag
	s := &succession{cfg: &f.cfg, tag: f.tag, records: r, lost: map[string]bool{}, dropped: map[uint64]bool{}}
	s.mappable = r.Mappable.List()
	f.succession = s
	for _, saved := range r.Lost.List() {
		s.lost[saved.Text] = true
		s.hasLosses.Store(true)
	}

	// The kernel does not look up a working directory again, and its attributes can be cached only if it is in the
	// table. The count of lookups is unknown. If it were too low, an old FORGET that arrives after a new lookup would
	// hide a cached directory from recalls. So these nodes stay for good.
	f.attached.KeepRecords(r.Attached)
	for _, n := range f.cfg.Names.KeepRecords(r.Names) {
		if n.ID <= inoMask {
			name, _ := f.cfg.Names.FormatPath(n)
			top := account.TopDir(path.Join("/", f.cfg.Subdir, name) + "/")
			f.inodes.byIno[posix.Ino(n.ID)] = &inode{Inode: f.conn.NewInode(n.ID), topDir: top, lookups: math.MaxInt64}
		}
	}
	s.inheritRefusals()
	return f.cfg.Volume.KeepRecords(ctx, r.Volume, s.addLoss)
}

// ListLost returns the sorted paths whose acknowledged changes have died with earlier processes. It must follow
// [FS.KeepRecords].
func (f *FS) ListLost() []string {
	s := f.succession
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Sorted(maps.Keys(s.lost))
}

// IsStale reports whether node is a regular file of an earlier process.
func (s *succession) IsStale(node uint64) bool {
	return s != nil && inoMask < node && node < s.tag
}

func (s *succession) HasLosses() bool { return s.hasLosses.Load() }

func (s *succession) recordOpen(file *openFile) {
	if s == nil || file.Flags()&syscall.O_ACCMODE == syscall.O_RDONLY {
		return
	}
	s.refused.remove(file.Ino())
	if file.Flags()&syscall.O_ACCMODE == syscall.O_RDWR {
		file.record = s.records.Mappable.Add("", uint64(file.Ino())|s.tag)
	}
}

func (s *succession) recordClose(file *openFile) {
	if s != nil {
		s.records.Mappable.Delete(file.record)
	}
}

// evictMappings ends the writable mappings of stale files, for which the server must be running. Their dirty pages
// thus count as lost now, and not after a drain has published the file without them. A further store gets SIGBUS.
func (s *succession) evictMappings(conn *kcache.Conn) {
	if s == nil {
		return
	}
	for _, r := range s.mappable {
		conn.Notifier.InodeNotify(r.Numbers[0], 0, 0)
		s.records.Mappable.Delete(r.Ref)
	}
}

// DropPages reports the loss of a mapping's stores. They cannot be written, because the clean copies that told them
// from other clients' bytes are gone, and so are the locks under which they were made.
func (s *succession) DropPages(node uint64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.dropped[node] {
		return
	}
	s.dropped[node] = true
	ino := posix.Ino(node & inoMask)
	if err := s.cfg.Volume.ReportLoss(context.Background(), ino, s.addLoss); err != nil {
		s.cfg.Log.Error("cannot tell the cluster of lost mapped pages", zap.Error(err))
		s.addLoss(command.At{Dir: ino})
	}
}

// findPath returns the last known path of an inode, or else a description.
func (s *succession) findPath(ino posix.Ino) (_ string, known bool) {
	// The inode may be a file of any earlier process, or else has no tag.
	cfg := s.cfg
	n, parent := cfg.Names.Find(uint64(ino))
	for tag := s.tag; tag > 0 && parent == nil; tag -= 1 << incarnationShift {
		if file, dir := cfg.Names.Find(tag | uint64(ino)); dir != nil {
			n = file
			parent = dir
		}
	}

	name, _ := cfg.Names.FormatPath(n)
	return path.Join("/", cfg.Subdir, name), parent != nil
}

func (s *succession) addLoss(at command.At) {
	name, _ := s.findPath(at.Dir)
	name = path.Join(name, at.Path)
	if !s.lost[name] {
		s.lost[name] = true
		s.records.Lost.Add(name)
		s.hasLosses.Store(true)
	}
}
