package chunkserver

import (
	"errors"
	"testing"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

const fencedIno = 7

// laggingTable is a fenceTable whose metadata replica the test advances.
type laggingTable struct {
	fenceTable
	known, horizon uint64
	err            error
}

func newLaggingTable() *laggingTable {
	l := &laggingTable{}
	l.minToken = func(posix.Ino) (uint64, uint64, error) { return l.known, l.horizon, l.err }
	l.prefetch = func(posix.Ino) {}
	return l
}

// mutate runs a whole mutation, which must not have to wait.
func (l *laggingTable) mutate(t *testing.T, token uint64, want error) {
	t.Helper()
	drained, err := l.tryEnter(fencedIno, token)
	if drained != nil || err != want {
		t.Fatalf("token %d: waits = %t, error = %v, want %v", token, drained != nil, err, want)
	}
	if err == nil {
		l.exit(fencedIno)
	}
}

// A member whose metadata replica lags reports the generation of the writes that it has stored.
func TestMemberLearnsTokenFromHead(t *testing.T) {
	l := newLaggingTable()
	l.observe(fencedIno, 10)
	l.observe(fencedIno, 4)
	l.evict()
	if floor, err := l.readFloor(fencedIno); floor != 10 || err != nil {
		t.Errorf("floor = %d, %v; want 10", floor, err)
	}
	l.known, l.horizon = 10, 10
	l.evict()
	if len(l.shard(fencedIno).files) != 0 {
		t.Error("the entry outlives the lag")
	}
}

func TestFenceBridgesReplicaLag(t *testing.T) {
	l := newLaggingTable()
	l.mutate(t, 0, nil)
	l.mutate(t, 9, nil)
	l.evict()
	l.mutate(t, 0, wire.ErrFenced)
	l.mutate(t, 9, nil) // a new leader repeats the fence
	l.mutate(t, 10, nil)
	for _, replica := range [][2]uint64{{0, 8}, {9, 10}, {9, 50}, {10, 52}} {
		l.known, l.horizon = replica[0], replica[1]
		l.evict()
		l.mutate(t, 9, wire.ErrFenced)
	}
	if files := l.shard(fencedIno).files; len(files) != 0 {
		t.Errorf("entries after the replica caught up: %v", files)
	}
}

func TestFenceDrainsObsoleteMutations(t *testing.T) {
	l := newLaggingTable()
	for range 2 {
		if err := l.enter(t.Context(), fencedIno, 0); err != nil {
			t.Fatal(err)
		}
	}
	fence, _ := l.tryEnter(fencedIno, 9)
	l.known, l.horizon = 9, 10
	l.evict()
	retry, _ := l.tryEnter(fencedIno, 0) // must not be refused while its first attempt may succeed
	for active := 1; active >= 0; active-- {
		l.exit(fencedIno)
		for _, drained := range []<-chan struct{}{fence, retry} {
			woken := true
			select {
			case <-drained:
			default:
				woken = false
			}
			if woken != (active == 0) {
				t.Fatalf("woken = %t with %d mutations in progress", woken, active)
			}
		}
	}
	l.mutate(t, 0, wire.ErrFenced)
	l.mutate(t, 9, nil)
}

func TestFenceEvictsDiscardedHistory(t *testing.T) {
	l := newLaggingTable()
	l.mutate(t, 10, nil)
	l.horizon = 12 // past the entry that would have begun generation 10
	l.evict()
	l.mutate(t, 0, nil)
}

func TestFenceWithoutReplica(t *testing.T) {
	l := newLaggingTable()
	l.mutate(t, 10, nil)
	l.known, l.err = 10, errors.New("closed")
	if err := l.enter(t.Context(), fencedIno, 10); err == nil || err == wire.ErrFenced {
		t.Errorf("enter = %v, want a transient error", err)
	}
	l.evict()
	l.known, l.err = 0, nil
	l.mutate(t, 9, wire.ErrFenced)
}
