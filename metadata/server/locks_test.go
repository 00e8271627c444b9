package server

import (
	"testing"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
)

func TestLockQueueIsPerFile(t *testing.T) {
	var q lockQueue
	s := state.New(placement.Layout{})
	for i, x := range []struct {
		ino   posix.Ino
		first bool
	}{{2, true}, {3, true}, {2, false}} {
		w := q.join(state.SessionLock{Session: uint64(i + 1), Lock: command.Lock{Ino: x.ino, Type: command.WriteLock}})
		if got := q.isNext(s, w); got != x.first {
			t.Errorf("waiter %d is first: %t", i, got)
		}
	}
}
