package volume

import (
	"context"
	"maps"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/wait"
)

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
	s := h.v.findCachingSession()
	if s == nil || h.writable() || h.flag&syscall.O_DIRECT != 0 || h.account.IsLimited() {
		return 0
	}
	f := s.small.advance(s, h.attr.Ino, s.Cache.RecordRead(h.attr.Ino, smallFileWindow))
	if f == nil || wait.Closed(ctx, f.done) != nil {
		return 0
	}
	// Any write since the first attributes has left a trace in the second.
	now, ok := h.v.CachedEntry(command.At{Dir: h.attr.Ino})
	if !ok || f.data == nil || now.Attr.Writing || now.Attr.DataVersion != f.attr.DataVersion ||
		now.Attr.Size != f.attr.Size {
		return 0
	}
	n := copy(p, f.data)
	h.v.Data.ReadBytes.Add(uint64(n))
	h.v.readaheadStats.Record(zones.Hit, int64(n))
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
			return time.Since(f.start) > smallFileMaxAge && wait.IsClosed(f.done)
		})
	}
	if len(next) > smallFileWindow/2 && t.files[next[smallFileWindow/2].Attr.Ino] != nil {
		return current // refill in bursts, whose requests share system calls
	}
	for _, in := range next {
		a := in.Attr
		if t.files[a.Ino] == nil && !a.Writing && a.Size <= maxSmallFileBytes && len(t.files) < maxSmallFiles {
			f := &smallFile{attr: a, start: time.Now(), done: make(chan struct{})}
			if s.v.tasks.Go(func() { f.read(s.Ctx, s.v.Data.NewFile(a.Ino, in.Layout)) }) {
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
