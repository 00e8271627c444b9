package round

import (
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/model/blocksum"
	"github.com/benchfs/benchfs/test/support/tier"
)

// checkSums compares the checksums that the drain has for a file with those of its copy in dst.
func (f *fixture) checkSums(name string) {
	f.t.Helper()
	data, err := os.ReadFile(f.local("dst/" + name))
	f.must(err)

	blocks := blocksum.Blocks{}
	for block := range slices.Chunk(data, blocksum.BlockBytes) {
		blocks[int64(len(blocks))] = blocksum.Sum(block)
	}
	if got, want := f.engine.drains[0].planner.Find(name).Sums, blocks.Encode(int64(len(data))); got != want {
		f.t.Fatalf("%s has the checksums %x, want %x", name, got, want)
	}
}

func TestSumsFollowRandomChanges(t *testing.T) { followRandomChanges(t, 0, 12) }

func TestSumsFollowManyRandomChanges(t *testing.T) {
	tier.Require(t, tier.Long)
	for seed := range uint64(4) {
		t.Run(fmt.Sprint(seed+1), func(t *testing.T) { followRandomChanges(t, seed+1, 40) })
	}
}

func followRandomChanges(t *testing.T, seed uint64, rounds int) {
	withFixture(t, 1, func(f *fixture) {
		random := rand.New(rand.NewPCG(seed, 0))
		drawOffset := func() int64 {
			nearby := random.Int64N(4*chunkBytes) - 2*chunkBytes
			return max(random.Int64N(3)*blocksum.BlockBytes+random.Int64N(2)*nearby, 0)
		}

		// A rate limit divides copies into pieces that are smaller than a block.
		options := Options{Job: "job", BytesPerSec: int64(seed%2) * (3 << 20), Successor: true}
		f.start("job", "+dst:/out")
		f.must(f.open("+dst:/out", options))
		name := "f"
		f.do("/out/f=1")

		for range rounds {
			for range 2 {
				switch random.IntN(5) {
				case 0:
					f.must(f.job.Truncate("/out/"+name, drawOffset()))
				case 1:
					f.must(f.job.Rename("/out/"+name, "/out/f"+name))
					name += "f"
				case 2:
					info, err := f.job.Stat("/out/" + name)
					f.must(err, f.write("/out/"+name, 0, info.Size(), newData(1+random.IntN(chunkBytes))))
				default:
					f.must(f.write("/out/"+name, 0, drawOffset(), newData(1+random.IntN(2*chunkBytes))))
				}
			}

			// An abandoned round leaves its staged data to the next, which may be a successor's.
			if random.IntN(2) == 0 {
				r := f.takeSnapshot()
				f.must(r.Stage(f.t.Context()))
				r.Close(f.t.Context())
			}
			if random.IntN(4) == 0 {
				f.must(f.open("+dst:/out", options))
			}
			f.must(f.runRound())
			f.checkSums(name)
		}
	})
}

func TestContentsDecideAfterTouch(t *testing.T) {
	for _, isSuccessor := range []bool{false, true} {
		withFixture(t, 1, func(f *fixture) {
			f.startReleased("+dst:/out", "/out/read=1 /out/removed=2 /out/replaced=3 /out/renamed=4 /out/moved=5")
			f.do("/out/resident=6")
			f.must(f.runRound())
			for _, name := range []string{"read", "removed", "replaced", "renamed", "moved", "resident"} {
				f.must(os.Chtimes(f.local("dst/"+name), time.Time{}, time.Now().Add(time.Hour)))
			}
			if isSuccessor {
				f.succeed("+dst:/out")
			}

			f.do("-/out/removed /out/replaced=7 /away/")
			f.must(f.job.Rename("/out/renamed", "/out/new"), f.job.Rename("/out/moved", "/away/f"), f.runRound())
			if got := f.release().Files; got != 2 {
				t.Errorf("%d files were released, want 2", got)
			}
			f.checkFiles("/away", "f=5")
			f.checkFiles("/out", "new=4 read=1 replaced=7 resident=6")
			f.checkLost(f.finish(), "")
			f.checkFiles("dst", "new=4 read=1 replaced=7 resident=6")
			if len(f.warnings) > 0 {
				t.Errorf("warnings: %q", f.warnings)
			}
		})
	}
}

func TestUserMayRemoveWhatWasOnlyRestored(t *testing.T) {
	withFixture(t, 1, func(f *fixture) {
		f.do("dst/refs/main=1 dst/refs/lock= dst/mixed/deep/old=1")
		f.start("job", "+dst:/out")
		f.warnings = nil // the restore has named the user's files
		f.do("/out/mixed/deep/new=2")
		f.must(f.runRound(), os.RemoveAll(f.local("dst/refs")), os.RemoveAll(f.local("dst/mixed")))

		f.checkLost(f.finish(), "")
		f.checkFiles("dst", "mixed/deep/new=2")
		if _, err := os.Stat(f.local("dst/refs")); err == nil || len(f.warnings) != 1 {
			t.Errorf("stat of the removed directory: %v; warnings: %q", err, f.warnings)
		}
	})
}
