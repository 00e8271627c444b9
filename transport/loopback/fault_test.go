package loopback_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/loopback"
)

func discard([]byte, int) ([]byte, error) { return nil, nil }

// connect returns a connection from a to b.
func connect(t *testing.T, n *loopback.Network) (a, b transport.Conn) {
	t.Helper()
	l, err := n.Node("b").Listen(t.Context(), "b:1")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	a, err = n.Node("a").Dial(t.Context(), "b:1")
	if err != nil {
		t.Fatal(err)
	}
	b, err = l.Accept(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return a, b
}

// recvHeads receives frame heads until the connection closes, for at most one minute.
func recvHeads(c transport.Conn) (all []string) {
	defer time.AfterFunc(time.Minute, func() { c.Close() }).Stop()
	for {
		head, _, err := c.Recv(discard)
		if err != nil {
			return all
		}
		all = append(all, string(head))
	}
}

// TestCut checks a one-way partition: the reverse direction keeps working, and blocked frames
// arrive in order after Heal.
func TestCut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := loopback.New(loopback.Config{})
		a, b := connect(t, n)
		n.Cut("a", "b")
		if err := errors.Join(a.Send([]byte("1")), a.Send([]byte("2")), b.Send([]byte("back"))); err != nil {
			t.Fatal(err)
		}
		if head, _, err := a.Recv(discard); err != nil || string(head) != "back" {
			t.Errorf("reverse direction: %q, %v", head, err)
		}
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := n.Node("a").Dial(ctx, "b:1"); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Dial across a partition = %v, want %v", err, context.DeadlineExceeded)
		}
		begin := time.Now()
		time.AfterFunc(time.Hour, n.Heal)
		for _, want := range []string{"1", "2"} {
			if head, _, err := b.Recv(discard); err != nil || string(head) != want || time.Since(begin) != time.Hour {
				t.Errorf("after %v: %q, %v, want %s when healed", time.Since(begin), head, err, want)
			}
		}
		n.Isolate("b")
		n.Kill("a")
		if got := recvHeads(b); got != nil {
			t.Errorf("received %v from a killed node", got)
		}
	})
}

// TestSeed checks that delays and drops are reproducible from the seed and preserve frame order.
func TestSeed(t *testing.T) {
	run := func(seed uint64) (got string) {
		synctest.Test(t, func(t *testing.T) {
			a, b := connect(t, loopback.New(loopback.Config{
				Seed: seed, MinDelay: time.Millisecond, MaxDelay: time.Second, Drop: 0.02,
			}))
			for i := range 200 {
				if a.Send([]byte(fmt.Sprint(i))) != nil {
					break
				}
			}
			begin := time.Now()
			all := recvHeads(b)
			for i, head := range all {
				if head != fmt.Sprint(i) {
					t.Errorf("frame %d is %s; seed %d", i, head, seed)
				}
			}
			got = fmt.Sprint(len(all), time.Since(begin))
		})
		return got
	}
	if first, again, other := run(1), run(1), run(2); first != again || first == other {
		t.Errorf("seed 1 gave %s and %s, seed 2 %s", first, again, other)
	}
}

// A stalled frame is late, and a duplicate arrives on a connection of its own.
func TestStallAndDuplicate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := loopback.New(loopback.Config{Stall: 1, Duplicate: 1, MaxLate: time.Second})
		l, err := n.Node("b").Listen(t.Context(), "b:1")
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		a, err := n.Node("a").Dial(t.Context(), "b:1")
		if err != nil {
			t.Fatal(err)
		}
		begin := time.Now()
		if err := errors.Join(a.Send([]byte("1")), a.Close()); err != nil {
			t.Fatal(err)
		}
		for i := range 2 {
			b, err := l.Accept(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			if got := fmt.Sprint(recvHeads(b)); got != "[1]" || time.Since(begin) == 0 {
				t.Errorf("connection %d received %s after %v, want [1] after a delay", i, got, time.Since(begin))
			}
		}
	})
}
