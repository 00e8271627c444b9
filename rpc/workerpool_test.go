package rpc

import (
	"testing"

	"github.com/benchfs/benchfs/internal/base/resources"
)

func TestServerBudgetsFitTotal(t *testing.T) {
	for total := int64(288 << 20); total < 8<<30; total += total / 3 {
		s := NewServer(ServerConfig{BodyBytes: resources.Budget{Requests: total}.RequestBodies()})
		sum := s.replyBudget.size
		for _, p := range s.hops {
			sum += p.heads.size + p.bodies.size + p.parkedHeads.size + p.parkedBodies.size
		}
		if sum > total || sum < total*9/10 {
			t.Errorf("the budgets add up to %d bytes, want nearly %d", sum, total)
		}
	}
}
