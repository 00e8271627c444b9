package locks

import (
	"math"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
)

func TestMayHoldLocks(t *testing.T) {
	table := NewTable(nil, nil, nil)
	for _, step := range []struct {
		name       string
		kind       uint8
		start, end int64
		err        error
		want       bool
	}{
		{"refused", command.WriteLock, 0, 9, syscall.EBUSY, false},
		{"granted", command.WriteLock, 0, math.MaxInt64, nil, true},
		{"middle unlocked", command.Unlock, 5, 5, nil, true},
		{"end unlocked", command.Unlock, 6, math.MaxInt64, nil, true},
		{"rest unlocked", command.Unlock, 0, 4, nil, false},
	} {
		l := command.Lock{Ino: 2, Type: step.kind, Start: step.start, End: step.end}
		o := table.files[l.Ino][ownerOf(l)]
		if o == nil {
			o = table.addOwner(l)
		}
		o.last = &lockRequest{Lock: l, err: step.err, done: make(chan struct{})}
		table.completeLocked(o, o.last)
		file, all, other := table.MayHold(2), table.InUse(), table.MayHold(3)
		if file != step.want || all != step.want || other {
			t.Errorf("%s: this file %t, any file %t, another file %t", step.name, file, all, other)
		}
	}
}
