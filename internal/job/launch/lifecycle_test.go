package launch

import (
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/benchfs/benchfs/internal/job/launch/process"
)

func TestExitStatus(t *testing.T) {
	const again = process.ExitInterrupted
	rivalAfterOutage := incidents{lostDestination: true, hasRival: true, lostNode: true}
	for _, tt := range []struct {
		name          string
		during, after stopReason // the command
		code          int
		incidents     incidents
		want          int
	}{
		{"success", notStopped, notStopped, 0, incidents{}, 0},
		{"failed command", notStopped, notStopped, 7, incidents{failed: true}, 7},
		{"failed stage-out", notStopped, notStopped, 0, incidents{failed: true}, 1},
		{"saves on SIGTERM", bySignal, notStopped, 0, incidents{}, again},
		{"dies of SIGTERM", bySignal, notStopped, 143, incidents{}, 143},
		{"SIGTERM during stage-out", notStopped, bySignal, 0, incidents{}, 0},
		{"evicted instance", byEviction, notStopped, 143, incidents{}, again},
		{"exits with 143 by itself", byFailedCommand, notStopped, 143, incidents{}, 143},
		{"SIGTERM reaches a command first", byFailedCommand, notStopped, 143, incidents{evicted: true}, again},
		{"SIGTERM reaches the only command first", notStopped, byEviction, 143, incidents{}, again},
		{"the peer of an evicted command fails first", byFailedCommand, byEviction, 7, incidents{evicted: true}, again},
		{"evicted after a success", notStopped, byEviction, 0, incidents{evicted: true}, 0},
		{"fails because of a lost node", byFailedCommand, notStopped, 1, incidents{lostNode: true}, again},
		{"misses a lost node", notStopped, notStopped, 0, incidents{lostNode: true}, again},
		{"superseded", bySignal, notStopped, 0, incidents{lostDestination: true}, 1},
		{"superseded during an outage", bySignal, notStopped, 0, rivalAfterOutage, 1},
		{"succeeded by its own node", bySignal, notStopped, 0, incidents{lostDestination: true, lostNode: true}, again},
		{"superseded, and asks for another run", bySignal, notStopped, again, incidents{lostDestination: true}, 1},
	} {
		t.Run(tt.name, func(t *testing.T) {
			l := lifecycle{hasCommand: true}
			l.startCommand()
			if tt.during != notStopped {
				l.stop(tt.during)
			}
			l.endCommand(tt.code, 0)
			l.beginSaving(false)
			if tt.after != notStopped {
				l.stop(tt.after)
			}
			if got := l.end(tt.incidents); got != tt.want {
				t.Errorf("status %d, want %d", got, tt.want)
			}
		})
	}
}

// A signal during the stage-out and one that is reported after it must give the same status.
func TestLateSignalCountsAsEarlyOne(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		late := lifecycle{hasCommand: rapid.Bool().Draw(t, "has command")}
		late.startCommand()
		late.endCommand(rapid.SampledFrom([]int{0, 1, 143}).Draw(t, "code"), 0)
		late.beginSaving(rapid.Bool().Draw(t, "has waited"))
		i := incidents{
			lostNode:        rapid.Bool().Draw(t, "lost node"),
			lostDestination: rapid.Bool().Draw(t, "lost destination"),
			failed:          rapid.Bool().Draw(t, "failed"),
		}
		got := late.newStatusRule(i)(false, true)

		early := late
		early.stop(byEviction)
		i.evicted = true
		if want := early.end(i); got != want {
			t.Fatalf("status %d, want %d", got, want)
		}
	})
}

func TestAbortedStageOutGivesStatusOfCtrlC(t *testing.T) {
	for _, tt := range []struct {
		name       string
		code       int
		interrupts int
		failed     bool
		want       int
	}{
		{"aborted", 0, 2, true, process.ExitKeyboard},
		{"aborted after a failed command", 7, 2, true, process.ExitKeyboard},
		{"too late to abort", 0, 2, false, 0},
		{"failed by itself", 0, 1, true, 1},
	} {
		t.Run(tt.name, func(t *testing.T) {
			l := lifecycle{hasCommand: true}
			l.startCommand()
			l.endCommand(tt.code, 0)
			l.beginSaving(false)
			for range tt.interrupts {
				l.interrupt()
			}
			if got := l.end(incidents{failed: tt.failed}); got != tt.want {
				t.Errorf("status %d, want %d", got, tt.want)
			}
		})
	}
}

// Signals and faults arrive in any number, in any phase.
func TestLifecycleUnderAnyEvents(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		l := lifecycle{hasCommand: true, linger: time.Minute}
		var done actions
		stops := 0
		interrupts := 0
		perform := func(a actions) {
			if done&a&beginGrace != 0 {
				t.Fatal("the grace period has begun twice")
			}
			done |= a
		}
		disturb := func(reasons ...stopReason) {
			for range rapid.IntRange(0, 3).Draw(t, "events") {
				if l.phase != running && rapid.Bool().Draw(t, "interrupt") {
					interrupts++
					perform(l.interrupt())
				} else {
					stops++
					perform(l.stop(rapid.SampledFrom(reasons).Draw(t, "reason")))
				}
			}
		}

		l.startCommand()
		code := rapid.SampledFrom([]int{0, 0, 1, 143}).Draw(t, "code")
		if code == 0 {
			disturb(bySignal, byEviction)
		} else {
			disturb(bySignal, byEviction, byFailedCommand)
		}
		a, _ := l.endCommand(code, 0)
		perform(a)
		if keeps := done&keepReplaced != 0; keeps != (stops > 0 || code != 0) {
			t.Fatalf("keeps old versions: %t", keeps)
		}

		disturb(bySignal, byEviction)
		wasStopped := stops > 0
		hasWaited := rapid.Bool().Draw(t, "has waited")
		l.beginSaving(hasWaited)
		disturb(bySignal, byEviction)
		wasStopped = wasStopped || hasWaited && stops > 0
		if (done&abort != 0) != (interrupts > 1) || (done&beginGrace != 0) != (stops > 0) {
			t.Fatalf("actions %b after %d interrupts and %d stops", done, interrupts, stops)
		}

		i := incidents{
			lostNode:        rapid.Bool().Draw(t, "lost node"),
			lostDestination: rapid.Bool().Draw(t, "lost destination"),
			failed:          rapid.Bool().Draw(t, "failed"),
		}
		isFlawless := !wasStopped && code == 0 && i == incidents{}
		if status := l.end(i); (status == 0) != isFlawless {
			t.Fatalf("status %d", status)
		}
		if a := l.stop(bySignal); a != 0 {
			t.Fatalf("actions %b after the end", a)
		}
	})
}
