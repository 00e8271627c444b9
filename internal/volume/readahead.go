package volume

import (
	"context"
	"maps"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/readahead"
	"github.com/benchfs/benchfs/internal/volume/wait"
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
	status, limit := zones.Updating, maxPrefetchedRead
	v := h.sessions.Cluster.View()
	if !relaxed && !v.Layouts.SeveralHosts && len(v.Nodes) > 0 && v.Nodes[0].Host == localHost() {
		limit = maxPrefetchedLocalRead
	}
	if len(p) >= limit || h.flag&syscall.O_DIRECT != 0 {
		status = zones.Bypass
	} else if !h.window.Observe(off, len(p)) {
		status = zones.Scarce
	} else if f, ok := h.describeForReadahead(ctx, relaxed); ok {
		status = zones.Miss
		if n, err = h.window.Read(ctx, &h.sessions.readahead, &f, p, off); n > 0 {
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
		f.Size, f.Version[1] = e.Attr.Size, e.Attr.DataVersion
		return f, ok && !e.Attr.Writing
	}
	// Closes reach the leader with a short delay.
	if last := h.lastStat.Load(); h.f.writing.Load() && (last == nil || time.Since(*last) > readaheadMaxAge/10) {
		_, _ = h.getAttr(ctx, sizeOnly) // the read itself reports errors
		h.lastStat.Store(new(time.Now()))
	}
	f.Size, f.MaxAge = h.f.size.bytes(), readaheadMaxAge
	return f, !h.f.writing.Load()
}

// requestCapability makes up for the getattr that uncached reads do not cause. Reads do not wait for the leader, and
// leave a file's writers alone.
func (h *Handle) requestCapability() {
	s, last := h.sessions.findCachingSession(), h.lastStat.Load()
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
	maxSmallFileBytes = 256 << 10
	smallFileWindow   = 16 // files prefetched ahead of a scan
	maxSmallFiles     = 64 // prefetched and not yet read
	smallFileMaxAge   = time.Second
)

// smallFiles holds the contents of files that a scan of their directory is about to read.
type smallFiles struct {
	mu    sync.Mutex
	files map[posix.Ino]*smallFile
}

type smallFile struct {
	attr  posix.Attr // before the read
	start time.Time
	done  chan struct{}
	data  []byte // valid once done is closed; nil if the read has failed
}

// readSmallFile serves a read of a whole file from prefetched data, and prefetches the files that are
// likely to follow. It returns 0 if the caller must read from the targets.
func (h *Handle) readSmallFile(ctx context.Context, p []byte) int {
	s := h.sessions.findCachingSession()
	if s == nil || h.binding.Load().w != nil || h.flag&syscall.O_DIRECT != 0 || h.account.IsLimited() {
		return 0
	}
	f := s.small.advance(s, h.attr.Ino, s.Cache.RecordRead(h.attr.Ino, smallFileWindow))
	if f == nil || wait.Closed(ctx, f.done) != nil {
		return 0
	}
	// Any write since the first attributes has left a trace in the second.
	now, ok := h.sessions.CachedEntry(command.At{Dir: h.attr.Ino})
	if !ok || f.data == nil || now.Attr.Writing || now.Attr.DataVersion != f.attr.DataVersion ||
		now.Attr.Size != f.attr.Size {
		return 0
	}
	n := copy(p, f.data)
	h.sessions.Data.ReadBytes.Add(uint64(n))
	h.sessions.readaheadStats.Record(zones.Hit, int64(n))
	return n
}

// advance starts to read the next files, and removes and returns the prefetch of ino, if any.
func (t *smallFiles) advance(s *sessionState, ino posix.Ino, next []metacache.Inode) *smallFile {
	t.mu.Lock()
	defer t.mu.Unlock()
	current := t.files[ino]
	delete(t.files, ino)
	if len(t.files) >= maxSmallFiles {
		maps.DeleteFunc(t.files, func(_ posix.Ino, f *smallFile) bool {
			return time.Since(f.start) > smallFileMaxAge && periodic.IsClosed(f.done)
		})
	}
	if len(next) > smallFileWindow/2 && t.files[next[smallFileWindow/2].Attr.Ino] != nil {
		return current // refill in bursts, whose requests share system calls
	}
	for _, in := range next {
		a := in.Attr
		if t.files[a.Ino] == nil && !a.Writing && a.Size <= maxSmallFileBytes && len(t.files) < maxSmallFiles {
			f := &smallFile{attr: a, start: time.Now(), done: make(chan struct{})}
			if s.tasks.Go(func() { f.read(s.Ctx, s.Data.NewFile(a.Ino, in.Layout)) }) {
				t.files[a.Ino] = f
			}
		}
	}
	return current
}

// read leaves holes and errors to the read that needs the data.
func (f *smallFile) read(ctx context.Context, from *chunkio.File) {
	defer close(f.done)
	data := make([]byte, f.attr.Size)
	source := chunkio.Source{File: from, Generation: f.attr.Generation}
	if hasGaps, err := source.ReadStored(ctx, data, 0); err == nil && !hasGaps {
		f.data = data
	}
}
