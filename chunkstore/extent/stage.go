package extent

import (
	"bytes"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/bufpool"
)

const (
	stageBase    = 1 << 56 // places from here on are slots of the stage
	stageSectors = 4096    // that the stage has room for
)

// stage holds sectors that are not complete yet, such as the last one of a stream of odd records. Their bytes are in the log,
// so they are as safe as any, and need no transfer of their own: what completes them writes them to the disk, or [Store.unload]
// does, many together.
type stage struct {
	slots atomic.Pointer[[]*slot]
	limit int // when so many are taken, incomplete sectors go to the disk at once

	crowded chan struct{} // receives when half of the slots are taken

	mu   sync.Mutex
	free []uint32 // the longest free first
	used int
	hand int // slot that is looked at next for one to be written to the disk
}

// slot is a sector in memory. It belongs to the chunk that has it, whose lock guards it.
type slot struct {
	page   *bufpool.Buffer // nil when free
	id     chunkstore.ID
	sector uint32
}

// content returns the sector without the zeros at its end.
func (s *slot) content() []byte { return trimZeros(s.page.B) }

func trimZeros(sector []byte) []byte { return bytes.TrimRight(sector, "\x00") }

func newStage(limit int) *stage {
	s := &stage{limit: limit, crowded: make(chan struct{}, 1)}
	s.slots.Store(&[]*slot{})
	return s
}

func (r run) staged() bool { return r.disk >= stageBase }

// slot returns the slot of a staged run.
func (s *stage) slot(r run) *slot { return (*s.slots.Load())[r.disk-stageBase] }

// put keeps a copy of a sector. It returns false when the stage is full, unless it must take it.
func (s *stage) put(id chunkstore.ID, sector uint32, content []byte, must bool) (r run, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.used >= s.limit && !must {
		return r, false
	}
	slots := *s.slots.Load()
	if len(s.free) == 0 {
		slots = slices.Clip(slots)
		for range 256 {
			s.free = append(s.free, uint32(len(slots)))
			slots = append(slots, &slot{})
		}
		s.slots.Store(&slots)
	}
	if s.used++; s.used > s.limit/2 {
		select {
		case s.crowded <- struct{}{}:
		default:
		}
	}
	i := s.free[0]
	s.free = s.free[1:]
	page := bufpool.Get(sectorBytes)
	clear(page.B[copy(page.B, content):])
	*slots[i] = slot{page, id, sector}
	return run{sector, 1, stageBase + uint64(i)}, true
}

// drop frees a slot. Who reads its page goes on.
func (s *stage) drop(r run) {
	s.mu.Lock()
	defer s.mu.Unlock()
	slot := s.slot(r)
	slot.page.Release()
	slot.page = nil
	s.used--
	s.free = append(s.free, uint32(r.disk-stageBase))
}

// oldest returns up to n staged sectors, about those that have been there longest, and nothing once few are left. Their chunks
// may lose them at any time.
func (s *stage) oldest(n int) (list []candidate) {
	s.mu.Lock()
	defer s.mu.Unlock()
	slots := *s.slots.Load()
	for range slots {
		if len(list) == n || s.used-len(list) <= s.limit/4 {
			break
		}
		if t := slots[s.hand]; t.page != nil {
			list = append(list, candidate{t.id, run{t.sector, 1, stageBase + uint64(s.hand)}})
		}
		s.hand = (s.hand + 1) % len(slots)
	}
	return list
}

type candidate struct {
	id  chunkstore.ID
	run run
}

// close returns the memory of all pages.
func (s *stage) close() {
	for _, t := range *s.slots.Load() {
		t.page.Release()
	}
}
