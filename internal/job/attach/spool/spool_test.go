package spool

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/benchfs/benchfs/rpc/wire"
)

func TestRangesMatchASortInMemory(t *testing.T) {
	for seed, size := range []int{0, 1, RunEntries - 1, RunEntries, RunEntries + 1, 3 * RunEntries, 50_000} {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			hasDisk := size != 50_000
			if !hasDisk {
				t.Setenv("TMPDIR", t.TempDir()+"/missing")
			}
			r := rand.New(rand.NewPCG(uint64(seed), 0))
			newName := func() string { return fmt.Sprintf("%x\xff", r.IntN(2*size+1)) }
			var sorter Sorter
			var want []string
			for i := range size {
				want = append(want, newName())
				sorter.Add([]wire.SourceEntry{{Name: want[i]}})
			}
			slices.Sort(want)
			want = slices.Compact(want)

			var file File
			defer file.Close()
			d, err := sorter.Finish(t.Context(), &file)
			sorter.Close()
			if err != nil {
				t.Fatal(err)
			}
			if onDisk := file.size > 0; onDisk != (hasDisk && size >= RunEntries) {
				t.Errorf("%d bytes are on disk", file.size)
			}

			// The random bounds stand for the pages of an earlier scan.
			random := []string{""}
			for range 40 {
				random = append(random, newName())
			}
			slices.Sort(random)
			for _, bounds := range [][]string{random, append([]string{""}, d.Listing().Pages...)} {
				var got []string
				for i, to := range append(bounds[1:], "") {
					entries, err := d.ReadRange(bounds[i], to)
					if err != nil {
						t.Fatal(err)
					}
					for _, e := range entries {
						got = append(got, e.Name)
					}
				}
				if !slices.Equal(got, want) {
					t.Errorf("the %d names differ from the %d expected", len(got), len(want))
				}
			}
			if _, err := d.ReadRange("", ""); errors.Is(err, ErrRange) != (len(want) > RunEntries) {
				t.Errorf("a range of %d entries: %v", len(want), err)
			}
		})
	}
}
