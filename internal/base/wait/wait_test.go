package wait

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

func TestWithin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		closed := make(chan struct{})
		close(closed)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		got := []error{Within(ctx, closed, time.Second), Within(ctx, nil, time.Second), Within(ctx, nil, time.Hour)}
		if want := []error{nil, ErrTimeout, context.DeadlineExceeded}; !slices.Equal(got, want) {
			t.Errorf("got %v, want %v", got, want)
		}
	})
}

func TestGroupStop(t *testing.T) {
	g, ended := NewGroup(), false
	g.Go(func() {
		<-g.Ctx.Done()
		ended = true
	})
	g.Stop()()
	if !ended || g.Go(func() {}) {
		t.Errorf("a stopped group has or starts goroutines; the first has ended: %t", ended)
	}
}
