package extent

import (
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

// destageSectors is the size of a batch, 1 MiB. That is enough for an efficient write. A larger batch would keep
// its sectors locked against writers for longer.
const destageSectors = 256

// destage moves staged sectors to the data files in large batches, until the staging area is at
// most a quarter full.
func (s *Store) destage() error {
	s.maintenanceMu.Lock() // concurrent destages could deadlock: each holds many range locks
	defer s.maintenanceMu.Unlock()
	for {
		list := s.staging.oldest(destageSectors)
		if len(list) == 0 {
			return nil
		}
		if err := s.destageBatch(list); err != nil {
			return err
		}
	}
}

func (s *Store) destageBatch(list []destageCandidate) error {
	buf := ioBuffer{bounce: bufpool.Get(len(list) * sectorBytes)}
	defer buf.release()
	mutations := make([]mutation, 0, len(list))

	// Each sector stays locked from its copy to its commit. Otherwise the commit could replace a newer write with
	// the old contents.
	defer func() {
		for _, mut := range mutations {
			s.locks.unlock(mut.rangeLock, mut.First, mut.End)
		}
	}()
	type sector struct {
		id    chunkmeta.ID
		index uint32
	}
	held := make(map[sector]bool, len(list))
	for _, c := range list {
		// During an overwrite, the old and the new slot of a sector are both listed. Locking the sector a second
		// time would wait for ourselves.
		if held[sector{c.id, c.run.first}] {
			continue
		}

		// Unlike spillBatch, this waits for a writer. destage repeats until enough slots are free, so skipping busy
		// sectors could make it spin.
		mut := mutation{rangeLock: s.locks.lock(s.index, c.id, c.run.first, c.run.end())}
		mut.record = record{Kind: kindUpdate, ID: c.id, First: c.run.first, End: c.run.end()}
		if !s.snapshotStaged(&mut, c.run, buf.sector(uint32(len(mutations)))) {
			s.locks.unlock(mut.rangeLock, mut.First, mut.End)
			continue
		}
		mutations = append(mutations, mut)
		held[sector{c.id, c.run.first}] = true
	}

	// The request keeps nothing free, because staged sectors already count against the capacity.
	return s.storeBatch(&buf, mutations, allocRequest{})
}

// snapshotStaged copies a staged sector to page and its checksum to the mutation. It returns false
// if the sector has been replaced since it was selected.
func (s *Store) snapshotStaged(mut *mutation, r run, page []byte) bool {
	c := mut.chunk
	c.mu.Lock()
	defer c.mu.Unlock()
	if now := c.appendRunsIn(nil, r.first, r.end()); len(now) != 1 || now[0] != r {
		return false
	}
	copy(page, s.staging.slot(r).page.B)
	mut.Sums = []uint32{c.sums[c.countSumsBefore(r.first)]}
	return true
}
