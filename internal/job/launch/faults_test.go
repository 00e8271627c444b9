package launch

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/test/support/treetest"
)

// fakeAgent answers requests in memory, or hangs while it is down.
type fakeAgent struct {
	down      atomic.Bool
	exited    atomic.Bool
	fetches   atomic.Bool
	disarmed  bool
	events    []string
	usage     control.Usage
	inspect   func() control.Usage // replaces usage unless it is nil
	finalized control.FinalizeResult

	daemonBackAt time.Time // unless it is zero, the daemon has crashed
	hasGivenUp   bool      // on that daemon
}

func (a *fakeAgent) RoundTrip(r *http.Request) (*http.Response, error) {
	if a.exited.Load() {
		return nil, syscall.ECONNREFUSED
	}
	if a.down.Load() {
		<-r.Context().Done()
		return nil, context.Cause(r.Context())
	}
	if r.URL.Path == string(control.MethodFinalize) && !a.finalized.Flushed {
		time.Sleep(time.Second)
	}
	if r.URL.Path == string(control.MethodStop) {
		a.exited.Store(true)
	}
	if r.URL.Path == string(control.MethodFetch) {
		a.fetches.Store(true)
	}
	w := httptest.NewRecorder()
	if r.URL.Path == string(control.MethodRejoin) && time.Now().Before(a.daemonBackAt) {
		http.Error(w, "not back", http.StatusInternalServerError)
		return w.Result(), nil
	}
	var ping control.PingRequest
	_ = json.NewDecoder(r.Body).Decode(&ping) // other requests leave it empty
	hasCrashedDaemon := !a.daemonBackAt.IsZero()
	usage := a.usage
	if a.inspect != nil {
		usage = a.inspect()
	}
	err := json.NewEncoder(w).Encode(map[string]any{
		string(control.MethodInspect): usage, string(control.MethodFinalize): a.finalized,
		string(control.MethodPing): control.PingReply{
			Uncommitted: []string{"/out/recent"},
			Events:      a.events[ping.Seen.Count:], Seen: control.EventCursor{Count: len(a.events)},

			IsArmed:          !a.disarmed,
			HasCrashedDaemon: hasCrashedDaemon,
			RestartsDaemon:   hasCrashedDaemon && !a.hasGivenUp,
		},
	}[r.URL.Path])
	return w.Result(), err
}

func attachFakes(t *testing.T, agents ...*fakeAgent) *group {
	g := newGroup("", nil, log.New(io.Discard, "", 0))
	t.Cleanup(g.close)
	for i, a := range agents {
		h := control.Hello{Node: fmt.Sprint("cn", i), Control: "agent", HasMount: true}
		g.nodes = append(g.nodes, &node{Hello: h, http: &http.Client{Transport: a}})
		treetest.Must(t, g.attach(t.Context(), g.nodes[i]))
	}
	return g
}

func endJob(t *testing.T, g *group) *verdict {
	s := newFinalizer(g, []stage.Spec{{Path: "/out"}})
	s.awaitWriters(t.Context(), time.Minute)
	s.finalize(t.Context())
	treetest.Must(t, g.stop(true))
	return s.assess()
}

func TestPingPassesOnItsCursor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := attachFakes(t, &fakeAgent{events: []string{"daemon ended"}})
		treetest.Must(t, g.ping(t.Context(), g.nodes[0]))
		if got := g.events.Load(); got != 1 {
			t.Errorf("two pings have reported %d events, want the agent's one", got)
		}
	})
}

// writerFunc is a log that calls a function for each message.
type writerFunc func(message string)

func (f writerFunc) Write(text []byte) (int, error) {
	f(string(text))
	return len(text), nil
}

func TestReturnIsCountedBeforeNodeIsReachable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := attachFakes(t, &fakeAgent{})
		g.nodes[0].markLost()

		var wasWhole []bool
		g.log.SetOutput(writerFunc(func(string) { wasWhole = append(wasWhole, g.isWhole()) }))
		treetest.Must(t, g.ping(t.Context(), g.nodes[0]))
		if !slices.Equal(wasWhole, []bool{false}) || !g.isWhole() {
			t.Errorf("the group was whole at each message: %v; want one message, before it is whole", wasWhole)
		}
	})
}

func TestDeadNodeDoesNotStallTheEnd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dead, stalled := &fakeAgent{}, &fakeAgent{usage: control.Usage{Tasks: []control.Task{{Name: "writer"}}}}
		g, start := attachFakes(t, dead, stalled), time.Now()
		dead.down.Store(true)
		v := endJob(t, g)
		if time.Since(start) > 15*time.Second || len(v.problems) != 2 || v.files["/out/recent"] == "" {
			t.Errorf("after %v: %+v, want both mounts unconfirmed, and the dead one's file", time.Since(start), v)
		}
	})
}

func TestWaitForCrashedDaemon(t *testing.T) {
	const never = time.Hour
	for _, tt := range []struct {
		name                string
		backAfter, graceEnd time.Duration
		hasGivenUp          bool
		wantLost            bool
		wantWait            time.Duration
	}{
		{"comes back", 3 * time.Second, never, false, false, 3 * time.Second},
		{"hangs", never, never, false, true, rejoinTimeout},
		{"hangs until the grace period ends", never, 3 * time.Second, false, true, 3 * time.Second},
		{"is back after the grace period", 0, 0, false, false, 0},
		{"is given up", never, never, true, true, 0},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				start := time.Now()
				g := attachFakes(t, &fakeAgent{daemonBackAt: start.Add(tt.backAfter), hasGivenUp: tt.hasGivenUp})
				waiting, cancel := context.WithTimeout(t.Context(), tt.graceEnd)
				defer cancel()

				isLost := newFinalizer(g, nil).hasLostNode(waiting, false)
				waited := time.Since(start).Round(time.Second)
				if isLost != tt.wantLost || waited != tt.wantWait {
					t.Errorf("lost: %t after %v, want %t after %v", isLost, waited, tt.wantLost, tt.wantWait)
				}
			})
		})
	}
}

func TestClusterIsGivenUpOnlyIfItsQuorumCannotReturn(t *testing.T) {
	tests := []struct {
		name         string
		silent, gone []int
		hasLeader    bool
		want         bool
	}{
		{"two voters replaced", []int{1, 2}, []int{1, 2}, false, true},
		{"one may return", []int{1, 2}, []int{1}, false, false},
		{"an agent outlives its instance", []int{1}, []int{1, 2}, false, false},
		{"one is no voter", []int{2, 3}, []int{2, 3}, false, false},
		{"the voters have changed", []int{1, 2}, []int{1, 2}, true, false},
	}
	for _, tt := range tests {
		synctest.Test(t, func(t *testing.T) {
			agents := []*fakeAgent{{}, {}, {}, {}}
			g := attachFakes(t, agents...)
			g.voters.Store(&[]string{"cn0", "cn1", "cn2"})
			for _, i := range tt.silent {
				agents[i].down.Store(true)
			}

			defer time.AfterFunc(time.Minute, g.cancel).Stop()
			isGone := func(rank int) bool { return slices.Contains(tt.gone, rank) }
			if got := g.awaitQuorumGone(isGone, func(context.Context) bool { return tt.hasLeader }); got != tt.want {
				t.Errorf("%s: given up: %t", tt.name, got)
			}
		})
	}
}

func TestSilentNodeKeepsItsWriters(t *testing.T) {
	for _, inspectedOnce := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			a := &fakeAgent{usage: control.Usage{Tasks: []control.Task{{Name: "writer", Wrote: "/out/part"}}}}
			a.finalized.Flushed = true
			s := newFinalizer(attachFakes(t, a), []stage.Spec{{Path: "/out"}})
			a.down.Store(!inspectedOnce)
			time.AfterFunc(time.Millisecond, func() { a.down.Store(true) })
			s.awaitWriters(t.Context(), time.Hour)
			if time.Since(s.start) >= degradedTimeout {
				t.Errorf("waited %v for the writer of a lost node", time.Since(s.start))
			}

			a.down.Store(false)
			time.Sleep(time.Minute)
			s.finalize(t.Context())
			v := s.assess()
			if len(v.problems) != 1 || v.files["/out/part"] == "" {
				t.Errorf("inspected once: %t: %+v, want a confirmed finalization and an unfinished writer",
					inspectedOnce, v)
			}
		})
	}
}

// The message about the wait for writers must give the limit that really applies, which a lost node shortens.
func TestWaitForWritersNamesItsLimit(t *testing.T) {
	for _, c := range []struct {
		hasLostNode bool
		timeout     time.Duration
		want        time.Duration
	}{
		{false, time.Minute, time.Minute},
		{true, time.Minute, degradedTimeout},
		{true, 8 * time.Second, 8 * time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			busy := &fakeAgent{usage: control.Usage{Tasks: []control.Task{{Name: "writer"}}}}
			other := &fakeAgent{}
			g := attachFakes(t, busy, other)
			other.exited.Store(c.hasLostNode)
			time.Sleep(2 * control.LostAfter)

			var output strings.Builder
			g.log.SetOutput(&output)
			start := time.Now()
			newFinalizer(g, []stage.Spec{{Path: "/out"}}).awaitWriters(t.Context(), c.timeout)

			if waited := time.Since(start); waited < c.want || waited > c.want+2*maxInspectInterval {
				t.Errorf("%+v: waited %v", c, waited)
			}
			if want := fmt.Sprintf("waiting up to %v ", c.want); !strings.Contains(output.String(), want) {
				t.Errorf("%+v: the output lacks %q:\n%s", c, want, &output)
			}
		})
	}
}

// With a node lost, a successor gives the grace period to the commands, but not to other writers or a hung commit.
func TestSuccessorSpendsGraceOnlyOnCommands(t *testing.T) {
	const grace = time.Minute
	for _, c := range []struct {
		tasks []control.Task
		want  time.Duration
	}{
		{nil, degradedTimeout},
		{[]control.Task{{Name: "sidecar"}}, degradedTimeout + 2*time.Second},
		{[]control.Task{{Name: "trainer", IsDescendant: true}}, grace + 2*time.Second},
	} {
		synctest.Test(t, func(t *testing.T) {
			lost := &fakeAgent{}
			g := attachFakes(t, &fakeAgent{usage: control.Usage{Tasks: c.tasks}}, lost)
			lost.exited.Store(true)
			time.Sleep(2 * control.LostAfter)

			s := newFinalizer(g, []stage.Spec{{Path: "/out"}})
			s.awaitGrace(t.Context(), grace)
			s.finalize(t.Context())
			if waited := time.Since(s.start); waited < c.want || waited > c.want+2*time.Second {
				t.Errorf("%+v: stage-out begins after %v", c, waited)
			}
		})
	}
}

// A command exits long after degradedTimeout, and the mount learns a moment later that the exit has closed its file.
func TestSuccessorWaitsForFilesOfExitedCommand(t *testing.T) {
	for late := time.Duration(0); late < maxInspectInterval; late += maxInspectInterval / 10 {
		synctest.Test(t, func(t *testing.T) {
			exit := time.Now().Add(2*control.LostAfter + 3*degradedTimeout + late)
			release := exit.Add(minWriterWait * 9 / 10)
			running := &fakeAgent{inspect: func() (u control.Usage) {
				if time.Now().Before(exit) {
					u.Tasks = []control.Task{{Name: "trainer", IsDescendant: true}}
				}
				if time.Now().Before(release) {
					u.Open = []string{"/out/checkpoint"}
				}
				return u
			}}
			lost := &fakeAgent{}
			g := attachFakes(t, running, lost)
			lost.exited.Store(true)
			time.Sleep(2 * control.LostAfter)

			newFinalizer(g, []stage.Spec{{Path: "/out"}}).awaitGrace(t.Context(), time.Hour)
			if after := time.Since(release); after < 0 || after > maxInspectInterval {
				t.Errorf("the wait has ended %v after the file was released", after)
			}
		})
	}
}

func TestRemovedMountIsALoss(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		removed := control.FinalizeResult{Flushed: true, Ended: "unmounted"}
		v := endJob(t, attachFakes(t, &fakeAgent{finalized: removed}))
		if want := []string{"cn0: unmounted"}; !slices.Equal(v.losses, want) {
			t.Errorf("losses = %q, want %q", v.losses, want)
		}
	})
}

func TestListAvoidsDrainedDirectories(t *testing.T) {
	home := t.TempDir()
	t.Setenv("HOME", home)
	for _, drained := range []bool{false, true} {
		list := newMissingList([]stage.Spec{{External: home, Drain: drained}})
		if slices.Contains(list.dirs, home) == drained {
			t.Errorf("drained: %t: the list may go to %q", drained, list.dirs)
		}
	}
}

func TestStopReplacesOnlyDeadAgent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dead := &fakeAgent{}
		g := attachFakes(t, &fakeAgent{}, dead)
		var relaunched [2]atomic.Bool
		for i, n := range g.nodes {
			n.relaunch = func(context.Context) error {
				n.update(func() { relaunched[i].Store(n.state.Stop != nil) })
				return nil
			}
		}
		dead.exited.Store(true)
		treetest.Must(t, g.stop(false))
		if relaunched[0].Load() || !relaunched[1].Load() {
			t.Errorf("relaunched the stopped agent: %t; the dead one: %t", relaunched[0].Load(), relaunched[1].Load())
		}
	})
}

func TestStartAwaitsLostNode(t *testing.T) {
	for outage, want := range map[time.Duration]error{30 * time.Second: nil, time.Hour: errNodeLost} {
		synctest.Test(t, func(t *testing.T) {
			a := &fakeAgent{}
			n := attachFakes(t, a).nodes[0]
			a.down.Store(true)
			time.AfterFunc(outage, func() { a.down.Store(false) })
			_, err := awaitCall(t.Context(), n, control.MethodStart, time.Minute, control.StartRequest{})
			if err != want {
				t.Errorf("outage of %v: %v, want %v", outage, err, want)
			}
		})
	}
}

func TestStepIsRepeatedOnlyAfterFaults(t *testing.T) {
	for outage, want := range map[time.Duration]int{0: 1, 5 * time.Minute: 2, time.Hour: 1} {
		synctest.Test(t, func(t *testing.T) {
			a, attempts := &fakeAgent{}, 0
			g := attachFakes(t, a)
			a.down.Store(true)
			time.AfterFunc(outage, func() { a.down.Store(false) })
			err := g.retryAfterFaults(t.Context(), "step", 10*time.Minute, func() error {
				time.Sleep(30 * time.Second)
				attempts++
				return io.EOF
			})
			if err != io.EOF || attempts != want {
				t.Errorf("outage of %v: %v after %d attempts, want %d", outage, err, attempts, want)
			}
		})
	}
}

func TestStepIsRepeatedWhileUnavailable(t *testing.T) {
	for _, tt := range []struct {
		failure            error
		failures, attempts int
	}{{io.EOF, 5, 1}, {client.ErrUnavailable, 5, 6}, {client.ErrUnavailable, 99, 11}} {
		synctest.Test(t, func(t *testing.T) {
			attempts := 0
			err := attachFakes(t, &fakeAgent{}).retryWhileUnavailable(t.Context(), 10*time.Minute, func() error {
				time.Sleep(time.Minute)
				attempts++
				if attempts > tt.failures {
					return nil
				}
				return tt.failure
			})
			if attempts != tt.attempts || (err == nil) != (attempts > tt.failures) {
				t.Errorf("%+v: %v after %d attempts", tt, err, attempts)
			}
		})
	}
}

func TestVerdictOnLeftovers(t *testing.T) {
	const f = "/out/f"
	for name, row := range map[string]struct {
		task  control.Task
		open  []string
		fails bool
	}{
		"passive process":   {control.Task{Wrote: f, Passive: true}, nil, false},
		"between two files": {control.Task{Wrote: f}, nil, true},
		"in a file":         {control.Task{}, []string{f}, true},
		"before a rename":   {control.Task{Wrote: "/outer"}, nil, true},
		"not staged out":    {control.Task{}, []string{"/outer"}, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			a := &fakeAgent{usage: control.Usage{Tasks: []control.Task{row.task}}}
			a.finalized.Flushed, a.finalized.Open = true, row.open
			v := endJob(t, attachFakes(t, a))
			if (len(v.files) > 0) != row.fails || (v.problems != nil) != row.fails {
				t.Errorf("%s: %+v", name, v)
			}
		})
	}
}

func TestManyFilesGoToAList(t *testing.T) {
	dir, files := t.TempDir(), map[string]string{}
	for i := range 50 {
		files[fmt.Sprint("/f", i)] = "cut"
	}
	message := listFiles(files, &missingList{dirs: []string{dir}}).Error()
	_, name, _ := strings.Cut(message, "\n  and 30 more; all are listed in ")
	if text, err := os.ReadFile(name); bytes.Count(text, []byte(": cut\n")) != len(files) {
		t.Errorf("list = %q, %v", text, err)
	}
}
