package control

import (
	"testing"
	"time"
)

func TestTurnsAreApartAndOthersOutlastThem(t *testing.T) {
	var last time.Duration
	for _, hasTried := range []bool{false, true} {
		for rank := range NumCandidates {
			delay := DelayTurn(rank, hasTried)
			if (hasTried || rank > 0) && delay-last <= PingTimeout {
				t.Errorf("the turns after %v and %v can overlap", last, delay)
			}
			if AttachTimeout+delay+PingTimeout >= TakeoverTimeout {
				t.Errorf("the other agents can stop before a turn after %v", delay)
			}
			last = delay
		}
	}
}
