package rendezvous

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/test/support/treetest"
)

func newStatus(rank, count int) instanceStatus {
	name := fmt.Sprint("h", rank)
	return instanceStatus{Serial: 1, Arrival: arrival{
		ID: name, Version: "1", Rank: rank, Count: count, Flags: map[string]string{"mount": "/m"},
		Hostname: name, Machine: name, Node: name,
	}}
}

// Whatever the order, a misfit is never seated, and fails the job exactly if it comes while an instance is missing.
func TestParticipantListAdmitsInAnyOrder(t *testing.T) {
	misfits := []struct {
		spoil func(*arrival)
		want  string
	}{
		{func(a *arrival) { a.Launch = "other" }, "another job"},
		{func(a *arrival) { a.Version = "2" }, "has version 2"},
		{func(a *arrival) { a.Count++ }, "expects"},
		{func(a *arrival) { a.Rank = a.Count }, "expects"},
		{func(a *arrival) { a.Rank = 0 }, "rank 0 has arrived twice"},
		{func(a *arrival) { a.Flags["mount"] = "/n" }, "--mount is /n"},
		{func(a *arrival) { a.Flags["grace"] = "1s" }, "but missing for rank 0"},
		{func(a *arrival) { a.Flags = nil }, "--mount is missing"},
		{func(a *arrival) { a.HasCommand = true }, "has a command"},
		{func(a *arrival) { a.Machine = "h0" }, "one instance per node"},
	}
	for seed := range uint64(2000) {
		random := rand.New(rand.NewPCG(seed, 0))
		count := 2 + random.IntN(6)
		misfit := misfits[random.IntN(len(misfits))]
		imitated := 1 + random.IntN(count-1)
		r := newParticipantList(newStatus(0, count))

		// Rank 0 is there already, so its number marks the misfit's turn.
		order := random.Perm(count)
		for i, rank := range order {
			if rank != 0 {
				a := newStatus(rank, count).Arrival
				if s, err := r.admit(a, time.Time{}); err != nil || r.find(a) != s {
					t.Fatalf("seed %d: rank %d is not seated: %v", seed, rank, err)
				}
				continue
			}
			a := newStatus(imitated, count).Arrival
			a.ID = "misfit"
			misfit.spoil(&a)
			s, err := r.admit(a, time.Time{})
			if s == nil && err == nil { // its rank is taken, by an instance that now shows that it is alive
				r.seats[a.Rank].heard = time.Time{}.Add(time.Second)
				_, err = r.admit(a, time.Time{}.Add(time.Second))
			}
			if err == nil || r.find(a) != nil {
				t.Fatalf("seed %d: %+v is seated", seed, a)
			}
			if slices.Contains(order[i:], imitated) {
				treetest.WantError(t, err, misfit.want)
			}
		}
		fails := order[count-1] != 0 && misfit.want != "another job"
		if r.missing != 0 || (r.cause != nil) != fails || (r.code != 0) != fails {
			t.Fatalf("seed %d: %d missing, status %d, %v; want failure: %t", seed, r.missing, r.code, r.cause, fails)
		}
	}
}

// The job has the status of the first failure, however the reports are reordered and repeated.
func TestParticipantListKeepsFirstFailure(t *testing.T) {
	const count = 4
	for seed := range uint64(1000) {
		random := rand.New(rand.NewPCG(seed, 0))
		r := newParticipantList(newStatus(0, count))
		var reports []instanceStatus
		for rank := range count {
			running := newStatus(rank, count)
			if rank > 0 {
				_, err := r.admit(running.Arrival, time.Time{})
				treetest.Must(t, err)
			}
			exited := running
			exited.Serial++
			exited.Exit = &outcome{Code: max(0, random.IntN(10)-6)}
			reports = append(reports, running, exited, exited)
		}
		want := 0
		ended := map[int]bool{}
		for _, i := range random.Perm(len(reports)) {
			s := reports[i]
			r.record(r.find(s.Arrival), s)
			if s.Exit != nil {
				ended[s.Arrival.Rank] = true
				if want == 0 {
					want = s.Exit.Code
				}
			}
			if r.code != want || (r.cause != nil) != (want != 0) || r.haveCommandsEnded() != (len(ended) == count) {
				t.Fatalf("seed %d: status %d, cause %v; want %d with %v ended", seed, r.code, r.cause, want, ended)
			}
		}
	}
}

func TestParticipantListNamesMissingRanks(t *testing.T) {
	r := newParticipantList(newStatus(0, 8))
	_, err := r.admit(newStatus(2, 8).Arrival, time.Time{})
	treetest.Must(t, err)
	if got := r.describeMissing(); got != "ranks 1 and 3-7" {
		t.Errorf("got %q", got)
	}
}

// The next job has the same address and secret. Instances of either must not fail the other.
func TestRendezvousServerKeepsJobsApart(t *testing.T) {
	m := &Server{livenessPort: control.LivenessPort{ID: "this"}, participants: newParticipantList(newStatus(0, 2))}
	survivor := newStatus(1, 2)
	survivor.RendezvousServer = "earlier"
	_, err := m.receive(t.Context(), survivor)
	treetest.WantError(t, err, "another job")

	_, err = m.participants.admit(newStatus(1, 2).Arrival, time.Time{})
	treetest.Must(t, err, m.participants.cause)
	m.outcome = &outcome{}
	next := newStatus(1, 2)
	next.Arrival.ID = "next"
	if s, err := m.receive(t.Context(), next); s != nil || err != nil {
		t.Errorf("got %v, %v; want the instance to try again", s, err)
	}
}

func TestReplacementEndsTheJobOnlyIfItsRankIsSilent(t *testing.T) {
	for _, isAlive := range []bool{true, false} {
		r := newParticipantList(newStatus(0, 2))
		start := time.Now()
		old, err := r.admit(newStatus(1, 2).Arrival, start.Add(-time.Hour))
		treetest.Must(t, err)
		next := newStatus(1, 2).Arrival
		next.ID = "next"

		// The silence so far may have been our own suspension.
		if s, err := r.admit(next, start); s != nil || err != nil || r.cause != nil {
			t.Fatalf("the first attempt gives %v, %v, and the job's end is %v", s, err, r.cause)
		}
		if isAlive {
			old.heard = start.Add(time.Second)
		}

		s, err := r.admit(next, start.Add(time.Minute))
		if s != nil || (err != nil) != isAlive || r.hasLostInstance == isAlive || (r.cause == nil) != isAlive {
			t.Errorf("alive: %t: got %v, %v, and the job's end is %v", isAlive, s, err, r.cause)
		}
	}
}

// The end of a job must not wait for a second instance that vanishes, whether before its replacement arrives or after.
func TestReplacementCountsWhileTheJobIsEnding(t *testing.T) {
	for _, vanishesLater := range []bool{false, true} {
		r := newParticipantList(newStatus(0, 2))
		now := time.Now()
		old, err := r.admit(newStatus(1, 2).Arrival, now)
		treetest.Must(t, err)
		r.end(errors.New("another rank is gone"))

		next := newStatus(1, 2).Arrival
		next.ID = "next"
		knock := func(wantGone bool) {
			t.Helper()
			if s, err := r.admit(next, now); s != nil || err != nil || old.gone != wantGone {
				t.Fatalf("vanishes later: %t: got %v, %v, and gone: %t", vanishesLater, s, err, old.gone)
			}
			now = now.Add(time.Minute)
		}
		knock(false)
		if vanishesLater {
			old.heard = now
			knock(false)
		}
		knock(true)
	}
}

// newServerWithInstances returns a server without a network, and the statuses with which ranks 1 to n have arrived a
// moment ago.
func newServerWithInstances(t *testing.T, n int, outage time.Duration) (*Server, []instanceStatus) {
	m := &Server{
		config: &Config{Outage: outage}, log: log.New(io.Discard, "", 0),
		participants: newParticipantList(newStatus(0, n+1)), changed: make(chan struct{}),
	}
	m.ending, m.cancel = context.WithCancelCause(t.Context())
	var statuses []instanceStatus
	for rank := 1; rank <= n; rank++ {
		status := newStatus(rank, n+1)
		_, err := m.participants.admit(status.Arrival, time.Now())
		treetest.Must(t, err)
		_, err = m.receive(t.Context(), status)
		treetest.Must(t, err)
		statuses = append(statuses, status)
	}

	time.Sleep(time.Millisecond)
	return m, statuses
}

// newRule returns the rule of a job that has that status unless it loses an instance.
func newRule(code int) StatusRule {
	return func(hasLostInstance, _ bool) int {
		if hasLostInstance {
			return process.ExitInterrupted
		}
		return code
	}
}

// An outageSchedule says when an instance is unreachable, and when the scheduler starts its replacement. The times
// count from the end of the job's work.
type outageSchedule struct{ from, until, replacedAt time.Duration }

// play sends the requests of the instance and its replacement, once a second, until ctx ends.
func (s outageSchedule) play(ctx context.Context, m *Server, status instanceStatus) {
	replacement := status
	replacement.Arrival.ID += " replacement"
	for now := time.Duration(0); ctx.Err() == nil; now += control.PingInterval {
		if now < s.from || now >= s.until {
			_, _ = m.receive(ctx, status)
		}
		if now >= s.replacedAt {
			_, _ = m.receive(ctx, replacement)
		}
		time.Sleep(control.PingInterval)
	}
}

// Instances are cut off, vanish and are replaced at random times while the job ends. The job keeps its own status only
// if no instance has been silent for long, asks for another run only if one is gone, and never lets a replacement wait.
func TestOutcomeUnderRandomOutages(t *testing.T) {
	const outage = 3 * time.Minute
	const never = time.Hour
	const slack = 2 * control.PingInterval
	for seed := range uint64(300) {
		synctest.Test(t, func(t *testing.T) {
			random := rand.New(rand.NewPCG(seed, 0))
			drawTime := func() time.Duration { return time.Duration(random.IntN(60)) * time.Second }
			m, statuses := newServerWithInstances(t, 1+random.IntN(4), outage)
			own := []int{0, 7, process.ExitInterrupted}[random.IntN(3)]
			m.SetStatusRule(newRule(own))

			ctx, cancel := context.WithCancel(t.Context())
			var players sync.WaitGroup
			defer players.Wait()
			defer cancel()
			var schedules []outageSchedule
			for _, status := range statuses {
				s := outageSchedule{from: drawTime() * time.Duration(random.IntN(2)), until: never, replacedAt: never}
				switch random.IntN(4) {
				case 0: // it never returns
				case 1:
					s.replacedAt = s.from + drawTime()
				default:
					s.until = s.from + drawTime()
				}
				schedules = append(schedules, s)
				players.Go(func() { s.play(ctx, m, status) })
			}

			start := time.Now()
			m.confirmOutcome(t.Context())
			code, _ := m.conclude(own, nil)
			waited := time.Since(start)

			limit := outage
			hasVanished := false
			hasLongSilence := false
			for _, s := range schedules {
				limit = min(limit, s.replacedAt+control.LostAfter)
				hasVanished = hasVanished || s.until == never
				isUnheard := s.from == 0 || waited > s.from+control.LostAfter
				hasLongSilence = hasLongSilence || isUnheard && waited < s.until
			}
			if own == process.ExitInterrupted {
				limit = 0
			}
			isRight := code == process.ExitInterrupted && (own == code || hasVanished) || code == own && !hasLongSilence
			if !isRight || waited > limit+slack {
				t.Errorf("seed %d: status %d became %d after %v; outages: %+v", seed, own, code, waited, schedules)
			}
		})
	}
}

func TestOutcomeIsInterruptedOnlyIfAnInstanceIsSilent(t *testing.T) {
	const outage = 10 * time.Minute
	const never = time.Hour
	const again = process.ExitInterrupted
	failedStart := errors.New("no response")
	for _, tt := range []struct {
		name                           string
		err                            error
		answersAt, replaceAt, signalAt time.Duration
		want                           int
		wantWait                       time.Duration // at most
	}{
		{"failed start, alive", failedStart, control.PingTimeout, never, never, 0, control.PingTimeout},
		{"failed start, silent", failedStart, never, never, never, again, control.LostAfter},
		{"success after an outage", nil, time.Minute, never, never, 0, time.Minute},
		{"success, silent", nil, never, never, never, again, outage},
		{"success, replaced", nil, never, time.Minute, never, again, time.Minute + 2*control.LostAfter},
		{"success, signaled", nil, time.Second, never, 0, 0, time.Second},
		{"success, silent and signaled", nil, never, never, 0, again, control.LostAfter},
		{"success, silent and signaled later", nil, never, never, time.Minute, again, time.Minute},
	} {
		synctest.Test(t, func(t *testing.T) {
			m, statuses := newServerWithInstances(t, 1, outage)
			status := statuses[0]
			start := time.Now()
			time.AfterFunc(tt.answersAt, func() { _, _ = m.receive(t.Context(), status) })
			replacement := status
			replacement.Arrival.ID = "replacement"
			for _, at := range []time.Duration{tt.replaceAt, tt.replaceAt + 2*control.LostAfter} {
				time.AfterFunc(at, func() { _, _ = m.receive(t.Context(), replacement) })
			}

			if tt.err == nil {
				m.SetStatusRule(newRule(0))
			}
			ctx, cancel := context.WithTimeout(t.Context(), tt.signalAt)
			defer cancel()

			m.confirmOutcome(ctx)
			code, err := m.conclude(0, tt.err)
			if waited := time.Since(start); code != tt.want || waited > tt.wantWait+time.Second {
				t.Errorf("%s: got %d, %v after %v; want %d within %v", tt.name, code, err, waited, tt.want, tt.wantWait)
			}
		})
	}
}
