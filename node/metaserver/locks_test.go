package metaserver

import (
	"slices"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/state"
)

func TestLockQueueIsPerFile(t *testing.T) {
	var q lockQueue
	s := state.New(placement.Layout{})
	for i, x := range []struct {
		ino   posix.Ino
		first bool
	}{{2, true}, {3, true}, {2, false}} {
		turn, _ := q.join(s,
			state.SessionLock{Session: uint64(i + 1), Ino: x.ino, Type: command.WriteLock}, true)
		if got := hasTurn(turn); got != x.first {
			t.Errorf("waiter %d is first: %t", i, got)
		}
	}
}

func hasTurn(turn <-chan struct{}) bool {
	select {
	case <-turn:
		return true
	default:
		return false
	}
}

func TestLockQueueWakesCompatibleWaiters(t *testing.T) {
	var q lockQueue
	s := state.New(placement.Layout{})
	var wants []state.SessionLock
	var turns []<-chan struct{}
	for i, kind := range []uint8{
		command.WriteLock, command.WriteLock, command.ReadLock, command.ReadLock, command.WriteLock,
	} {
		want := state.SessionLock{Session: uint64(i + 1), Ino: 2, Type: kind}
		turn, _ := q.join(s, want, true)
		wants, turns = append(wants, want), append(turns, turn)
	}
	expectWoken := func(n int) {
		t.Helper()
		if !hasTurn(turns[n-1]) || slices.ContainsFunc(turns[n:], hasTurn) {
			t.Fatalf("want exactly the first %d waiters woken", n)
		}
	}
	expectWoken(1)
	q.leave(s, wants[0])
	expectWoken(2)
	q.pause(wants[1]) // and never returns
	q.sweep(s, time.Now().Add(2*lockGrace))
	expectWoken(4)
	for _, want := range wants {
		q.leave(s, want)
	}
	if len(q.files)+len(q.owners) > 0 {
		t.Errorf("%d files and %d owners remain", len(q.files), len(q.owners))
	}
}
