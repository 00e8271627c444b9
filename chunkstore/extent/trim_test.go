package extent

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"sync"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/base/vfs/faultfs"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

// Generated writes, removals, trims and power failures must keep all data, and a write into preallocated space must
// succeed although the disk is full. In the end, the file system must get the unused space.
func TestTrim(t *testing.T) {
	for seed, punchErr := range []error{nil, nil, nil, nil, syscall.EOPNOTSUPP, syscall.ENOSPC} {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) { checkTrim(t, uint64(seed), punchErr) })
	}
}

func checkTrim(t *testing.T, seed uint64, punchErr error) {
	const diskBytes, maxChunkBytes = 48 << 20, 1 << 20
	rnd := rand.New(rand.NewPCG(seed, 0))
	noise := make([]byte, 2*maxChunkBytes)
	_, _ = rand.NewChaCha8([32]byte{}).Read(noise)
	disk := memfs.New()
	start := func() *Store {
		disk.SetLimit(diskBytes)
		faults := faultfs.New(disk)
		faults.Inject(faultfs.Fault{Op: faultfs.Punch, Err: punchErr})
		return open(t, Config{Dir: "/d", FS: faults})
	}
	s := start()
	defer func() { must(t, s.Close()) }()
	countTaken := func() int64 {
		free, total, _ := disk.Free("")
		return total - free
	}
	trim := func(want, keep int64) bool {
		trimmed, err := s.Trim(want, keep)
		if err != nil && punchErr != syscall.ENOSPC || trimmed && s.Preallocated() < keep {
			t.Errorf("Trim(%d, %d) = %v, and leaves %d", want, keep, err, s.Preallocated())
		}
		return trimmed
	}

	model := map[chunkmeta.ID][]byte{}
	got := make([]byte, maxChunkBytes)
	for range 200 {
		id := chunkID(rnd.Uint64N(24))
		switch op := rnd.IntN(20); {
		case op < 10:
			data := noise[rnd.IntN(maxChunkBytes):][:max(len(model[id]), 1+rnd.IntN(maxChunkBytes))]
			keep := s.Usage().Used + maxChunkBytes + rnd.Int64N(4<<20)
			must(t, s.Preallocate(keep))
			if s.Preallocated() < keep {
				if punchErr == syscall.ENOSPC {
					continue
				}
				t.Fatalf("the store has got back only %d of %d bytes", s.Preallocated(), keep)
			}
			for trim(rnd.Int64N(4<<20), keep) {
			}
			if len(model) > 0 { // the journal is preallocated by now
				disk.SetLimit(countTaken())
			}
			var lender sync.WaitGroup
			lender.Go(func() { trim(1, keep) })
			err := s.WriteAt(t.Context(), id, chunkmeta.AtVersion(1), data, 0)
			lender.Wait()
			must(t, err)
			model[id] = data
			disk.SetLimit(diskBytes)
		case op < 15:
			must(t, ignoreNotFound(s.Remove(t.Context(), id)))
			delete(model, id)
		case op < 19:
			must(t, s.Sync(t.Context()))
		default:
			must(t, s.Sync(t.Context()))
			trim(1, 0)
			disk = disk.Crash(rnd.Uint64())
			must(t, s.Close())
			s = start()
		}
		if claimed := s.Space().Allocated; claimed > countTaken() {
			t.Fatalf("the store counts on %d bytes, but has only %d", claimed, countTaken())
		}
		for id, want := range model {
			_, err := s.ReadAt(t.Context(), id, got[:len(want)], 0)
			if err != nil || !bytes.Equal(got[:len(want)], want) {
				t.Fatalf("chunk %v has wrong data: %v", id, err)
			}
		}
	}
	if punchErr == syscall.ENOSPC {
		return
	}

	must(t, s.Preallocate(diskBytes))
	for id := range model {
		must(t, s.Remove(t.Context(), id))
	}
	for punchErr != nil && !s.deferred.empty() { // one sector that is not free yet can prevent a truncation
		must(t, s.Sync(t.Context()))
	}
	others := countTaken() - s.Space().Allocated
	for trim(1, 0) {
	}
	if kept := countTaken() - others; kept > (minReserve+regionSectors)*sectorBytes+diskBytes/slackShare {
		t.Errorf("the data files of an empty store keep %d bytes", kept)
	}
}
