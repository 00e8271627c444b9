package volume

import (
	"context"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/heap"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/readahead"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Reads of this size gain less from readahead than its copy costs.
// The second limit is for a mount on the cluster's only host: such requests stem from the kernel's own readahead.
const maxPrefetchedRead, maxPrefetchedLocalRead = 2 << 20, 1 << 20

// readaheadMaxAge is how stale the result of [Handle.ReadNext] may be.
const readaheadMaxAge = time.Second

// readPrefetched fills a prefix of p from the handle's readahead window. Unless relaxed is set, that needs a
// capability, which proves that the data is current.
func (h *Handle) readPrefetched(ctx context.Context, p []byte, off int64, relaxed bool) (n int, err error) {
	if !relaxed && h.sessions.findCachingSession() == nil {
		return 0, nil
	}
	status := zones.Updating
	limit := maxPrefetchedRead
	v := h.sessions.Cluster.View()
	if !relaxed && !v.Layouts.SeveralHosts && len(v.Nodes) > 0 && v.Nodes[0].Host == LocalHost() {
		limit = maxPrefetchedLocalRead
	}
	if len(p) >= limit || h.flag&syscall.O_DIRECT != 0 {
		status = zones.Bypass
	} else if !h.window.Observe(off, len(p)) {
		status = zones.Scarce
	} else if f, ok := h.describeForReadahead(ctx, relaxed); ok {
		status = zones.Miss
		n, err = h.window.Read(ctx, &h.sessions.readahead, &f, p, off)
		if n > 0 {
			status = zones.Hit
		}
	} else {
		h.window.Discard()
	}
	h.sessions.readaheadStats.Record(status, max(min(int64(len(p)), h.f.size.bytes()-off), 0))
	return n, err
}

// describeForReadahead returns false if the file may have a writer.
func (h *Handle) describeForReadahead(ctx context.Context, relaxed bool) (f readahead.File, ok bool) {
	f = readahead.File{Read: h.Peek, ChunkBytes: int64(h.f.Layout().ChunkBytes)}
	f.Version[0] = h.f.changes.Load()
	if !relaxed {
		e, ok := h.sessions.CachedEntry(command.At{Dir: h.attr.Ino})
		if !ok {
			h.requestCapability()
		}
		f.Size = e.Attr.Size
		f.Version[1] = e.Attr.DataVersion
		return f, ok && !e.Attr.Writing
	}
	// Closes reach the leader with a short delay.
	if last := h.lastStat.Load(); h.f.writing.Load() && (last == nil || time.Since(*last) > readaheadMaxAge/10) {
		_, _ = h.getAttr(ctx, sizeOnly) // the read itself reports errors
		h.lastStat.Store(new(time.Now()))
	}
	f.Size = h.f.size.bytes()
	f.MaxAge = readaheadMaxAge
	return f, !h.f.writing.Load()
}

// requestCapability makes up for the getattr that uncached reads do not cause. Reads do not wait for the leader, and
// leave a file's writers alone.
func (h *Handle) requestCapability() {
	s := h.sessions.findCachingSession()
	last := h.lastStat.Load()
	if s == nil || h.f.writing.Load() || last != nil && time.Since(*last) < readaheadMaxAge {
		return
	}
	h.lastStat.Store(new(time.Now()))
	s.tasks.Go(func() {
		ctx, cancel := context.WithTimeout(s.Ctx, readaheadMaxAge)
		defer cancel()
		s.Revalidate(ctx)
		r, _, err := s.lookup(ctx, &wire.LookupRequest{At: command.At{Dir: h.attr.Ino}, Grant: true})
		if err == nil && r.Attr.Writing {
			h.f.writing.Store(true)
		}
	})
}

const (
	// A scan is prefetched by up to this many files and bytes. Its window is refilled when half of it has been read.
	smallFileWindow, smallFileWindowBytes = 64, 2 << 20
	maxSmallFiles, maxSmallFileBytes      = 1024, 16 << 20 // of all scans
	smallFileTimeout                      = time.Second
)

// smallFiles holds the contents of files that a scan of their directory is about to read.
type smallFiles struct {
	mu    sync.Mutex
	files map[posix.Ino]*smallFile
	queue []*smallFile // oldest first; includes those that have been read, since a batch shares its memory
	bytes int64        // of queue
}

type smallFile struct {
	attr    posix.Attr // before the read
	batch   *chunkio.Batch
	refills bool // its read extends the window
}

// readSmallFile serves a read of a whole file from prefetched data, and prefetches the files that are
// likely to follow. It returns 0 if the caller must read from the targets.
func (h *Handle) readSmallFile(ctx context.Context, p []byte) int {
	s := h.sessions.findCachingSession()
	if s == nil || h.binding.Load().w != nil || h.flag&syscall.O_DIRECT != 0 || h.account.IsLimited() {
		return 0
	}
	f := s.small.take(h.attr.Ino)
	window := 0
	if f == nil {
		window = smallFileWindow / 4
	} else if f.refills {
		window = smallFileWindow
	}
	s.small.prefetch(s.services, s.Cache.RecordRead(h.attr.Ino, window))
	if f == nil || wait.Closed(ctx, f.batch.Done) != nil {
		return 0
	}
	data := f.batch.Find(&f.attr)
	// Any write since the first attributes has left a trace in the second.
	now, ok := h.sessions.CachedEntry(command.At{Dir: h.attr.Ino})
	if !ok || data == nil || now.Attr.Writing || now.Attr.DataVersion != f.attr.DataVersion ||
		now.Attr.Size != f.attr.Size {
		return 0
	}
	n := copy(p, data)
	h.sessions.Data.ReadBytes.Add(uint64(n))
	h.sessions.readaheadStats.Record(zones.Hit, int64(n))
	return n
}

// take removes and returns the prefetch of ino, if any.
func (t *smallFiles) take(ino posix.Ino) *smallFile {
	t.mu.Lock()
	defer t.mu.Unlock()
	f := t.files[ino]
	delete(t.files, ino)
	return f
}

// prefetch starts to read the next files of a scan.
func (t *smallFiles) prefetch(s *services, next []metacache.Inode) {
	t.mu.Lock()
	defer t.mu.Unlock()
	var batches []*chunkio.Batch
	var window []*smallFile
	for i, bytes := 0, int64(0); i < len(next) && bytes < smallFileWindowBytes && t.makeRoom(); i++ {
		in := &next[i]
		f := t.files[in.Attr.Ino]
		if f == nil {
			f = &smallFile{attr: in.Attr, batch: s.Data.AddToBatch(&batches, &in.Attr, in.Layout)}
			if f.batch == nil {
				continue
			}
			t.files[in.Attr.Ino] = f
			t.queue = append(t.queue, f)
			t.bytes += in.Attr.Size
		}
		window = append(window, f)
		bytes += in.Attr.Size
	}
	if len(batches) > 0 {
		window[(len(window)-1)/2].refills = true
	}
	for _, b := range batches {
		read := func() {
			ctx, cancel := context.WithTimeout(s.tasks.Ctx, smallFileTimeout)
			defer cancel()
			heap.GrowStack()
			s.Data.ReadBatch(ctx, b)
		}
		if !s.tasks.Go(read) {
			close(b.Done)
		}
	}
}

// makeRoom evicts the oldest files, which are probably wrong guesses. It returns false if they are still in flight.
func (t *smallFiles) makeRoom() bool {
	for ; len(t.queue) > 0; t.queue = t.queue[1:] {
		f := t.queue[0]
		if t.files[f.attr.Ino] == f {
			full := len(t.queue) >= maxSmallFiles || t.bytes >= maxSmallFileBytes
			if !full || !periodic.IsClosed(f.batch.Done) {
				return !full
			}
			delete(t.files, f.attr.Ino)
		}
		t.queue[0] = nil
		t.bytes -= f.attr.Size
	}
	return true
}
