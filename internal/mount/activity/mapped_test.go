package activity

import (
	"fmt"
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
		j.trim(round, false, nil)
	}
}
