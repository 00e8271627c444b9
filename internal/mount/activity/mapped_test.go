package activity

import (
	"bytes"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"testing"

	"golang.org/x/sys/unix"
)

func TestMappedJournalGrowsAndShrinks(t *testing.T) {
	fd, err := unix.MemfdCreate("journal", unix.MFD_CLOEXEC)
	if err != nil {
		t.Fatal(err)
	}
	file := os.NewFile(uintptr(fd), "journal")
	defer file.Close()
	j := journal{file: MapFile(fd), rounds: map[string]int{}}
	for _, count := range []int{1, 5000, 0, 3, 20000} {
		var want []string
		for i := range count {
			want = append(want, fmt.Sprintf("/%d/%06d", count, i))
			j.add(want[i])
		}
		if got := ReadJournal(file); !slices.Equal(got, want) {
			t.Fatalf("the %d paths read differ from the %d written", len(got), count)
		}
		round, _ := j.endRound()
		j.trim(round, nil)
	}
}

// tornFile stores the bytes of a write in random order, and records what a reader would find after each.
type tornFile struct {
	data   [1024]byte
	random *rand.Rand
	seen   [][]string
}

func (f *tornFile) WriteAt(p []byte, off int64) (int, error) {
	for _, i := range f.random.Perm(len(p)) {
		f.data[int(off)+i] = p[i]
		f.seen = append(f.seen, ReadJournal(bytes.NewReader(f.data[:])))
	}
	return len(p), nil
}

func TestJournalSurvivesKillAtAnyByte(t *testing.T) {
	f := &tornFile{random: rand.New(rand.NewPCG(1, 1))}
	j := journal{file: f, rounds: map[string]int{}}
	var before []string
	for step := range 500 {
		if f.random.IntN(4) == 0 {
			round, _ := j.endRound()
			j.trim(round-f.random.IntN(2), nil)
		} else {
			j.add(fmt.Sprint("/", step))
		}
		after := slices.Sorted(maps.Keys(j.rounds))
		for i, got := range f.seen {
			if !slices.Equal(got, after) && (i == len(f.seen)-1 || !slices.Equal(got, before)) {
				t.Fatalf("step %d, byte %d: read %q between %q and %q", step, i, got, before, after)
			}
		}
		before, f.seen = after, nil
	}
}
