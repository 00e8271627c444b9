package memstore

import (
	"math/rand/v2"
	"reflect"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// newFile returns a function that opens the same store again, as the next process would.
func newFile(t *testing.T) (open func() *Store) {
	fd, err := unix.MemfdCreate("test", 0)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = unix.Close(fd) })
	return func() *Store {
		s, err := Open(fd)
		if err != nil {
			t.Fatal(err)
		}
		return s
	}
}

func TestSuccessorsMatchModel(t *testing.T) {
	open := newFile(t)
	random := rand.New(rand.NewPCG(1, 0))
	var model [2][200]Record
	for process := range 20 {
		s := open()
		for id := range model {
			table := s.Table(uint8(id + 1))
			found := map[Ref]Record{}
			for _, r := range table.List() {
				found[r.Ref] = r
			}

			for i := range model[id] {
				r := &model[id][i]
				if !reflect.DeepEqual(found[r.Ref], *r) {
					t.Fatalf("process %d finds %v, want %v", process, found[r.Ref], *r)
				}
				delete(found, r.Ref)
				changeRecord(random, table, r)
			}
			if len(found) > 0 {
				t.Fatalf("process %d finds deleted records: %v", process, found)
			}
		}
	}
}

func changeRecord(random *rand.Rand, table *Table, r *Record) {
	switch random.IntN(3) {
	case 0:
		table.Delete(r.Ref)
		*r = Record{}
	case 1:
		r.Text = strings.Repeat(string(rune(random.IntN(128))), random.IntN(60000)>>random.IntN(16))
		r.Numbers = nil
		for range random.IntN(10) {
			r.Numbers = append(r.Numbers, random.Uint64()>>random.IntN(64))
		}
		table.Replace(&r.Ref, r.Text, r.Numbers...)
	}
}

func TestSlotsAreReused(t *testing.T) {
	s := newFile(t)()
	var r Ref
	for range segmentBytes {
		s.Table(1).Replace(&r, "text")
	}
	if len(s.segments) != 1 {
		t.Errorf("one record takes %d segments", len(s.segments))
	}
}

func TestSuccessorLearnsOfMissingRecord(t *testing.T) {
	open := newFile(t)
	for _, size := range []int{1<<maxShift - headerBytes, 1 << maxShift} {
		open().Table(1).Add(strings.Repeat("x", size))
		if err := open().CheckComplete(); (err != nil) != (size == 1<<maxShift) {
			t.Errorf("after a text of %d bytes: %v", size, err)
		}
	}
}
