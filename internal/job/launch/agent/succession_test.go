package agent

import (
	"context"
	"fmt"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/job/launch/control"
)

// scriptedWatch has lost its first coordinator. A successor pings the agent from pingAt on, and then stops the node.
type scriptedWatch struct {
	pingAt   time.Time
	stop     context.CancelFunc
	isServed bool // the successor has been admitted

	coordinator string // the latest that the agent has admitted; "" is the first
	onLoss      func() // called once, while the agent notices the loss
}

// withdraw is the failed claim of a candidate.
func (w *scriptedWatch) withdraw(s *succession, candidate string) {
	w.coordinator = candidate
	s.recordFailure(candidate)
}

func (w *scriptedWatch) AwaitLoss(context.Context, time.Duration) {
	if f := w.onLoss; f != nil {
		w.onLoss = nil
		f()
	}
	if w.isServed {
		w.stop()
	}
}

func (w *scriptedWatch) AwaitPing(_ context.Context, timeout time.Duration) bool {
	time.Sleep(min(timeout, time.Until(w.pingAt)))
	return w.TakePing()
}

func (w *scriptedWatch) TakePing() bool {
	w.isServed = !time.Now().Before(w.pingAt)
	return w.isServed
}

// never is a time that no test of a succession reaches.
const never = 1000 * time.Hour

// newSuccession returns the succession of one of the nodes cn0 to cn4, and the context for its run. The candidates
// respond, and none of them succeeds before pingAfter.
func newSuccession(t *testing.T, node string, pingAfter time.Duration) (*succession, *scriptedWatch, context.Context) {
	ctx, stop := context.WithCancel(t.Context())
	t.Cleanup(stop)
	w := &scriptedWatch{pingAt: time.Now().Add(pingAfter), stop: stop}
	state := control.NodeState{Takeover: &control.Takeover{}}
	for i := range 5 {
		state.Takeover.Agents = append(state.Takeover.Agents, control.Hello{Node: fmt.Sprint("cn", i)})
	}

	s := &succession{plan: control.Plan{Node: node, Host: "192.0.2.1", Outage: 10 * time.Minute}, watch: w}
	s.probe = func(context.Context, control.Hello) error { return nil }
	s.takeOver = func(*control.Takeover, []string) bool {
		t.Errorf("%s has tried to take over", node)
		return true
	}

	s.getState = func() control.NodeState {
		state.Coordinator.ID = w.coordinator
		return state
	}
	return s, w, ctx
}

// An outage of any length below GoneAfter, at any time, must not make a node leave that a candidate is waiting for.
func TestAgentRidesOutOutagesOfCandidates(t *testing.T) {
	for begin := time.Duration(0); begin < 2*control.TakeoverRound; begin += 1500 * time.Millisecond {
		for length := time.Second; length <= control.GoneAfter; length += time.Second {
			synctest.Test(t, func(t *testing.T) {
				s, w, ctx := newSuccession(t, "cn4", 2*time.Minute)
				start := time.Now()
				s.probe = func(ctx context.Context, h control.Hello) error {
					if now := time.Since(start); h.Node == "cn0" || now >= begin && now < begin+length {
						<-ctx.Done()
						return ctx.Err()
					}
					return nil
				}

				s.run(ctx, context.Background())
				if !w.isServed {
					t.Fatalf("with an outage of %v from %v, the agent left at %v", length, begin, time.Since(start))
				}
			})
		}
	}
}

func TestAgentLeavesWithoutCandidates(t *testing.T) {
	silent := func(ctx context.Context, _ control.Hello) error {
		<-ctx.Done()
		return ctx.Err()
	}
	exited := func(context.Context, control.Hello) error { return syscall.ECONNREFUSED }
	withdrawn := func(context.Context, control.Hello) error { return control.RefusedError("withdrawn") }
	idle := func(context.Context, control.Hello) error { return nil }

	for _, c := range []struct {
		name  string
		host  string
		probe func(context.Context, control.Hello) error
		want  time.Duration
	}{
		{"all have exited", "192.0.2.1", exited, 4 * time.Second},
		{"all have withdrawn without telling this agent", "192.0.2.1", withdrawn, 4 * time.Second},
		{"all are silent, among instances", "192.0.2.1", silent, 42 * time.Second},
		{"all are silent, and Slurm's SIGKILL may come after 30 s", "", silent, 14 * time.Second},
		{"none ever takes over", "", idle, 10*time.Minute + 32*time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			s, _, ctx := newSuccession(t, "cn3", never)
			s.plan.Host = c.host
			s.probe = c.probe

			start := time.Now()
			s.run(ctx, context.Background())
			if got := time.Since(start); got != c.want {
				t.Errorf("%s: the agent left after %v, want %v", c.name, got, c.want)
			}
		})
	}
}

func TestFailedCandidateStaysForTheNext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, w, ctx := newSuccession(t, "cn1", 2*time.Minute)
		attempts := 0
		s.takeOver = func(*control.Takeover, []string) bool {
			attempts++
			w.withdraw(s, "cn1")
			return false
		}

		// The agent's own response must not keep it waiting.
		s.probe = func(_ context.Context, h control.Hello) error {
			if h.Node == "cn1" {
				t.Error("a failed candidate was probed")
			}
			return nil
		}

		s.run(ctx, context.Background())
		if attempts != 1 || !w.isServed {
			t.Errorf("%d attempts, and served the successor: %t; want one, and true", attempts, w.isServed)
		}
	})
}

// A rival may hold some agents until their outage timeout, but must not occupy this candidate forever.
func TestRefusedCandidateTriesUntilOutageTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _, ctx := newSuccession(t, "cn2", never)
		start := time.Now()
		var attempts []time.Duration
		s.takeOver = func(*control.Takeover, []string) bool {
			attempts = append(attempts, time.Since(start))
			time.Sleep(control.AttachTimeout)
			return false
		}

		s.run(ctx, context.Background())
		if attempts[0] != 2*control.TakeoverDelay {
			t.Errorf("the first attempt came after %v, want the third turn", attempts[0])
		}
		if last := slices.Max(attempts); last < s.plan.Outage || last > s.plan.Outage+time.Minute {
			t.Errorf("the last attempt came after %v, want just after %v", last, s.plan.Outage)
		}
	})
}

// The next candidate does not wait for the turn of one that has failed, and the other agents wait for its attempt.
func TestTurnsAfterWithdrawal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, w, ctx := newSuccession(t, "cn2", never)
		w.onLoss = func() { w.withdraw(s, "cn1") }
		s.takeOver = func(*control.Takeover, []string) bool { return true }
		start := time.Now()
		s.run(ctx, context.Background())
		delay := time.Since(start)
		if delay != control.TakeoverDelay {
			t.Errorf("cn2 has tried after %v, want only the turn of cn0", delay)
		}

		s, w, ctx = newSuccession(t, "cn3", delay+control.AttachTimeout)
		w.onLoss = func() { w.withdraw(s, "cn1") }
		s.probe = func(ctx context.Context, _ control.Hello) error {
			<-ctx.Done()
			return ctx.Err()
		}
		s.run(ctx, context.Background())
		if !w.isServed {
			t.Error("cn3 has left during the attempt of cn2")
		}
	})
}

func TestFailedCandidateTriesAgainAfterReturnOfFirstCoordinator(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, w, ctx := newSuccession(t, "cn1", never)
		attempts := 0
		s.takeOver = func(*control.Takeover, []string) bool {
			attempts++
			w.withdraw(s, "cn1")
			return attempts > 1
		}

		// The first coordinator returns while this agent waits for the others, and is then lost again.
		s.probe = func(_ context.Context, h control.Hello) error {
			if h.Node == "cn2" {
				w.coordinator = ""
				w.pingAt = time.Now()
				w.onLoss = func() {
					w.pingAt = time.Now().Add(never)
					w.isServed = false
				}
			}
			return nil
		}

		s.run(ctx, context.Background())
		if attempts != 2 {
			t.Errorf("%d attempts, want one after each loss", attempts)
		}
	})
}
