package launch

import (
	"context"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/job/launch/control"
)

func TestJudgeClaim(t *testing.T) {
	// An agent has admitted the candidate (A), has refused it (R), has exited (X) or is silent (-).
	pingErrs := map[rune]error{
		'A': nil, 'R': control.ErrOtherCoordinator, 'X': syscall.ECONNREFUSED, '-': context.DeadlineExceeded,
	}
	for agents, want := range map[string]claim{
		"A":     claimWon,
		"-AA":   claimWon,
		"AAX":   claimWon,
		"-AAAR": claimRefused,
		"RA-":   claimRefused,
		"-A-":   claimOpen,
		"-AA-":  claimOpen,
		"XAAX-": claimOpen,
		"-A":    claimLost,
		"-AX":   claimLost,
		"XAAX":  claimLost,
	} {
		var errs []error
		for _, agent := range agents {
			errs = append(errs, pingErrs[agent])
		}
		if got := judgeClaim(errs); got != want {
			t.Errorf("the claim with the agents %s is %d, want %d", agents, got, want)
		}
	}
}

// cutOffAgent is an agent that a candidate cannot reach until an outage ends.
type cutOffAgent struct {
	backAt      time.Time
	servesOther bool // it still has the previous coordinator
}

func (a cutOffAgent) RoundTrip(r *http.Request) (*http.Response, error) {
	// This fails at once, since synctest's clock stops while one ping waits for the mutex of another that hangs.
	if time.Now().Before(a.backAt) {
		return nil, syscall.EHOSTUNREACH
	}

	// Otherwise the reply would arrive at the very instant of a poll, and either could come first.
	time.Sleep(time.Millisecond)
	if a.servesOther {
		w := httptest.NewRecorder()
		control.WriteError(w, control.ErrOtherCoordinator)
		return w.Result(), nil
	}
	return new(fakeAgent).RoundTrip(r)
}

// TestSeekMajorityAfterOutage has a candidate that reaches two of five agents, until an outage ends.
func TestSeekMajorityAfterOutage(t *testing.T) {
	// The outage ends between two of the candidate's periodic pings.
	const outage = 10*control.PingInterval + control.PingInterval/2

	for _, c := range []struct {
		name        string
		patience    time.Duration
		servesOther bool
		want        claim
	}{
		{"a late majority wins", control.GoneAfter, false, claimWon},
		{"a late majority does not hide a refusal", control.GoneAfter, true, claimRefused},
		{"the outage outlasts the patience", outage - time.Second, false, claimLost},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newGroup("", nil, log.New(io.Discard, "", 0))
				defer g.close()

				// The last agent just misses the periodic pings that make the majority. So the candidate learns
				// of a refusal only if it asks again before it counts itself the winner.
				start := time.Now()
				for _, a := range []cutOffAgent{
					{backAt: start.Add(time.Hour)},
					{},
					{},
					{backAt: start.Add(outage)},
					{backAt: start.Add(outage + control.PingInterval/2 + time.Millisecond), servesOther: c.servesOther},
				} {
					h := control.Hello{Control: "agent"}
					g.nodes = append(g.nodes, &node{Hello: h, http: &http.Client{Transport: a}})
				}

				if got := g.seekMajority(c.patience); got != c.want {
					t.Errorf("the claim is %d after %v, want %d", got, time.Since(start), c.want)
				}
			})
		})
	}
}

// The coordinator has saved the results, and has disarmed half of the agents, but not this candidate.
func TestCandidateLearnsThatResultsAreSaved(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newGroup("", nil, log.New(io.Discard, "", 0))
		defer g.close()
		for _, a := range []http.RoundTripper{
			cutOffAgent{backAt: time.Now().Add(time.Hour)}, &fakeAgent{}, &fakeAgent{disarmed: true},
		} {
			g.nodes = append(g.nodes, &node{Hello: control.Hello{Control: "agent"}, http: &http.Client{Transport: a}})
		}

		if got := g.seekMajority(control.GoneAfter); got != claimNeedless {
			t.Errorf("the claim is %d, want %d", got, claimNeedless)
		}
	})
}

// An agent that serves a candidate is still armed, even if its instance has given up the coordinator.
func TestRefusalDoesNotCountAsDisarmed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		transport := cutOffAgent{servesOther: true}
		n := &node{Hello: control.Hello{Control: "agent"}, http: &http.Client{Transport: transport}}
		if awaitDisarmed(ctx, n, func() bool { return true }) {
			t.Error("the agent counts as disarmed")
		}
	})
}

func TestFailedCandidateStaysOnlyForAnotherThatItReaches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := attachFakes(t, &fakeAgent{}, &fakeAgent{}, &fakeAgent{}, &fakeAgent{})
		candidates := []control.Hello{g.nodes[0].Hello, g.nodes[1].Hello, g.nodes[2].Hello}

		g.nodes[0].markLost()
		if !g.withdraw("cn1", candidates) {
			t.Error("cn1 leaves, although cn2 may need it")
		}
		g.nodes[2].markLost()
		if g.withdraw("cn1", candidates) {
			t.Error("cn1 stays, although it reaches no other candidate")
		}
	})
}
