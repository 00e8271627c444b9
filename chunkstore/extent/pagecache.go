package extent

import (
	"iter"
	"os"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/vfs"
)

const (
	// cachedBytes is the most that is written into the page cache and not past it. Small writes lie side by side in the data files, so
	// the kernel makes few large transfers of them, and a copy takes less time than the disk's answer.
	cachedBytes = 256 << 10
	folioBytes  = 2 << 20 // the page cache's largest unit where pages are as large as sectors
)

// openCached opens a data file once more, for transfers through the page cache. It returns nil where these would touch other sectors.
func openCached(fsys vfs.FS, name string) (vfs.File, error) {
	if os.Getpagesize() != sectorBytes {
		return nil, nil
	}
	f, err := fsys.OpenFile(name, os.O_RDWR, 0)
	if k, ok := f.(vfs.Descriptor); ok {
		_ = unix.Fadvise(int(k.Fd()), 0, 0, unix.FADV_RANDOM) // advice: what follows a sector is free, or somebody else's
	}
	return f, err
}

// throughCache carries out transfers by the page cache.
func throughCache(list []transfer) error {
	for i := range list {
		if err := list[i].on(list[i].file.cached); err != nil {
			return err
		}
	}
	return nil
}

// cacheable reports whether transfers are better off in the page cache.
func cacheable(list []transfer) bool {
	bytes := 0
	for _, t := range list {
		if bytes += len(t.buf); t.file.cached == nil || bytes > cachedBytes {
			return false
		}
	}
	return true
}

// folio is a part of a data file that the page cache may have as one.
type folio struct {
	file  *dataFile
	index int64
}

func foliosOf(list []transfer) iter.Seq[folio] {
	return func(yield func(folio) bool) {
		for _, t := range list {
			for i := t.off / folioBytes; i*folioBytes < t.off+int64(len(t.buf)); i++ {
				if !yield(folio{t.file, i}) {
					return
				}
			}
		}
	}
}

// writers counts the writes under way in each folio.
type writers map[folio]int

func (w writers) add(list []transfer, n int) {
	for f := range foliosOf(list) {
		if w[f] += n; w[f] == 0 {
			delete(w, f)
		}
	}
}

func (w writers) meet(list []transfer) bool {
	for f := range foliosOf(list) {
		if w[f] > 0 {
			return true
		}
	}
	return false
}

// lanes keeps writes into the page cache and past it out of the same folio. The kernel drops a folio behind a direct write; if that has
// become dirty meanwhile, it keeps old data and fails the next flush.
type lanes struct {
	mu             sync.Mutex
	left           sync.Cond
	cached, direct writers
}

func newLanes() *lanes {
	l := &lanes{cached: writers{}, direct: writers{}}
	l.left.L = &l.mu
	return l
}

// write carries out writes. Small ones beside a direct one are direct too, so that nobody waits for another's disk.
func (l *lanes) write(d driver, list []transfer) error {
	l.mu.Lock()
	cached := cacheable(list) && !l.direct.meet(list)
	lane, do := l.direct, d.do
	if cached {
		lane, do = l.cached, throughCache
	}
	lane.add(list, 1)
	for !cached && l.cached.meet(list) {
		l.left.Wait()
	}
	l.mu.Unlock()
	err := do(list)
	l.mu.Lock()
	defer l.mu.Unlock()
	lane.add(list, -1)
	l.left.Broadcast()
	return err
}
