package admission

import (
	"context"
	"errors"
	"net/http"
	"os"
	"runtime/debug"
	"testing"
	"testing/synctest"
	"time"
)

func enter(t *testing.T, g *Gate) (ctx context.Context, leave func()) {
	t.Helper()
	ctx, leave, err := g.Enter(t.Context(), Client)
	if err != nil {
		t.Fatal(err)
	}
	return ctx, leave
}

func newTestGate() *Gate {
	return NewGate(QueryLimits{Concurrent: 3, Timeout: time.Hour, QueryBytes: 8 << 20, SharedBytes: 10 << 20},
		NewRejections())
}

func isBusy(err error) bool {
	e, ok := errors.AsType[*Error](err)
	return ok && e.Status == http.StatusTooManyRequests
}

func TestQueriesShareMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newTestGate()
		first, leaveFirst := enter(t, g)
		if err := Expect(first, 1<<40); err != nil {
			t.Fatal(err)
		}
		second, leave := enter(t, g)
		defer leave()
		if err := Charge(second, 4<<20); !isBusy(err) || !isBusy(Explain(second, nil)) {
			t.Errorf("Charge while the memory is taken = %v, want 429", err)
		}
		third, leave := enter(t, g)
		defer leave()
		time.AfterFunc(time.Second, leaveFirst)
		if err := Charge(third, 8<<20); err != nil {
			t.Errorf("Charge while the memory is released = %v", err)
		}
	})
}

func TestHurryCancelsLongQueries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newTestGate()
		long, leave := enter(t, g)
		defer leave()
		time.Sleep(2 * hurryAfter)
		short, leave := enter(t, g)
		defer leave()
		if long.Err() != nil {
			t.Fatal("canceled without Hurry")
		}
		defer g.Hurry()()
		time.Sleep(time.Second)
		if !isBusy(Explain(long, nil)) || short.Err() != nil {
			t.Errorf("long query: %v, short query: %v; want only the first canceled", long.Err(), short.Err())
		}
	})
}

func TestFullHeapCancelsQueries(t *testing.T) {
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(1 << 10))
	ctx, leave := enter(t, newTestGate())
	defer leave()
	select {
	case <-ctx.Done():
	case <-time.After(time.Minute):
	}
	if err := Explain(ctx, nil); !isBusy(err) {
		t.Errorf("query ended with %v, want 429", err)
	}
}

func TestOnlyClientsQueue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, start := newTestGate(), time.Now()
		for range g.limits.Concurrent {
			_, leave := enter(t, g)
			defer leave()
		}
		for _, lane := range []Lane{Peer, Rule} {
			_, leave, err := g.Enter(t.Context(), lane)
			if err != nil {
				t.Fatal(err)
			}
			leave()
		}
		if _, _, err := g.Enter(t.Context(), Client); !isBusy(err) || time.Since(start) != queueWait {
			t.Errorf("Enter = %v after %v, want 429 after %v", err, time.Since(start), queueWait)
		}
	})
}

// stalledClient reads nothing until its connection gets a deadline.
type stalledClient struct {
	http.ResponseWriter
	aborted chan struct{}
}

func (c stalledClient) Write([]byte) (int, error) {
	<-c.aborted
	return 0, os.ErrDeadlineExceeded
}

func (c stalledClient) SetWriteDeadline(time.Time) error {
	close(c.aborted)
	return nil
}

func TestStalledClientYieldsItsSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := NewGate(QueryLimits{Concurrent: 1, Timeout: time.Hour}, NewRejections())
		ctx, leave := enter(t, g)
		go func() {
			defer leave()
			Respond(ctx, stalledClient{aborted: make(chan struct{})}).Write(nil)
		}()
		time.Sleep(5 * maxClientDelay)
		if ctx.Err() != nil {
			t.Fatal("aborted although no query was waiting")
		}
		_, leaveNext := enter(t, g)
		leaveNext()
	})
}
