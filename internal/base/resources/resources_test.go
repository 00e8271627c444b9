package resources

import (
	"math"
	"testing"

	"github.com/KimMachineGun/automemlimit/memlimit"
)

func TestFindLeast(t *testing.T) {
	source := func(limit uint64) func() (uint64, error) {
		return func() (uint64, error) {
			if limit == 0 {
				return 1, memlimit.ErrNoLimit
			}
			return limit, nil
		}
	}
	for _, tt := range []struct {
		host, group uint64
		want        int64
	}{{8, 4, 4}, {4, 8, 4}, {8, 0, 8}, {0, 4, 4}, {8, math.MaxUint64, 8}, {0, 0, assumedBytes}} {
		if got := findLeast(source(tt.host), source(tt.group)); got != tt.want {
			t.Errorf("%+v: got %d", tt, got)
		}
	}
}
