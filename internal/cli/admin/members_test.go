package admin

import (
	"testing"

	"github.com/benchfs/benchfs/client/admin"
)

func TestHandoverProgress(t *testing.T) {
	p := handoverProgress{}
	for i, poll := range []struct {
		done, total int64
		problem     string
		want        bool
	}{
		{1, 9, "timeout", false},
		{2, 9, "timeout", true},
		{0, 9, "timeout", false}, // the copy starts over
		{2, 9, "timeout", false},
		{3, 10, "timeout", false}, // another total
		{4, 10, "timeout", true},
		{2, 9, "timeout", false},
		{0, 10, "", true},
		{1, 10, "timeout", true},
	} {
		got := p.observe(admin.MetricsStore{Done: poll.done, Total: poll.total, Problem: poll.problem})
		if got != poll.want {
			t.Errorf("poll %d, %+v: progress = %t", i, poll, got)
		}
	}
}
