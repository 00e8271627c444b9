package extent

import (
	"context"

	"github.com/benchfs/benchfs/internal/bufpool"
)

const unloadSectors = 256 // written to the disk together

// unload writes staged sectors to the disk, in pieces as large as can be, until the stage has room again.
func (s *Store) unload() error {
	s.upkeep.Lock() // it holds many gates, so two of it could wait for each other
	defer s.upkeep.Unlock()
	for {
		list := s.stage.oldest(unloadSectors)
		if len(list) == 0 {
			return nil
		}
		if err := s.unloadSome(list); err != nil {
			return err
		}
	}
}

func (s *Store) unloadSome(list []candidate) error {
	m := image{rest: bufpool.Get(len(list) * sectorBytes)}
	defer m.release()
	edits := make([]edit, 0, len(list))
	defer func() {
		for _, e := range edits {
			s.gates.leave(e.gate, e.First, e.End)
		}
	}()
	for _, c := range list {
		e := edit{gate: s.gates.enter(s.index, c.id, c.run.first, c.run.end())}
		e.record = record{Kind: kindChange, ID: c.id, First: c.run.first, End: c.run.end()}
		if !s.lift(&e, c.run, m.sector(uint32(len(edits)))) {
			s.gates.leave(e.gate, e.First, e.End)
			continue
		}
		edits = append(edits, e)
	}
	if len(edits) == 0 {
		return nil
	}
	spans, err := s.claim(context.Background(), want{count: len(edits), near: nowhere})
	if err != nil {
		return err
	}
	if err := s.transfer(&m, runsOf(0, spans)); err != nil {
		return err
	}
	for i, at := 0, 0; i < len(edits); i++ {
		if at == spans[0].count {
			spans, at = spans[1:], 0
		}
		if err := s.move(&edits[i], spans[0].disk+uint64(at)); err != nil {
			return err
		}
		at++
	}
	return nil
}

// lift copies a staged sector and its checksum, and returns false when the chunk does not have it there any more.
func (s *Store) lift(e *edit, r run, page []byte) bool {
	c := e.chunk
	c.mu.Lock()
	defer c.mu.Unlock()
	if now := c.between(nil, r.first, r.end()); len(now) != 1 || now[0] != r {
		return false
	}
	copy(page, s.stage.slot(r).page.B)
	e.Sums = []uint32{c.sums[r.first-c.base]}
	return true
}

// move gives the chunk a sector at its place on the disk in exchange for the staged one. Nothing else changes.
func (s *Store) move(e *edit, disk uint64) error {
	c := e.chunk
	c.mu.Lock()
	defer c.mu.Unlock()
	e.Runs = []run{{e.First, 1, disk}}
	e.Version, e.Length, e.Mtime = c.version, c.length, c.mtime
	return s.enact(e)
}
