package rendezvous

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/benchfs/benchfs/internal/job/launch/control"
)

// arrival is what an instance says about itself. Its encoding must not change, or another version could not be named.
type arrival struct {
	ID          string // of the process
	Version     string
	Rank, Count int
	Launch      string            // see Rank
	Flags       map[string]string // see Job
	HasCommand  bool
	Hostname    string // only for messages, since containers may share one
	Machine     string // equal for processes that would share their mounts
	Node        string
}

func (a arrival) String() string { return fmt.Sprintf("rank %d on %s", a.Rank, a.Hostname) }

// instanceStatus is all that an instance has to report. Each message has the whole of it, so any may be lost or
// repeated.
type instanceStatus struct {
	Arrival          arrival
	LivenessPort     control.LivenessPort
	RendezvousServer string // the ID of rank 0's liveness port, once the instance is admitted
	Serial           int    // increases with each change
	Seen             int    // the serial number of the latest orders that it has

	Launched   launchResult
	Terminated bool     // it has received a termination signal
	Exit       *outcome // of its command, or of a check that has failed
	Leftovers  []string // the command's descendants
	Leaving    bool     // it has the job's outcome
}

// launchResult is the response to orders.Plan.
type launchResult struct {
	Number      int
	Hello       control.Hello
	Error       string
	Interrupted bool // see spawn.InterruptedError
}

// outcome is how a command or a job has ended.
type outcome struct {
	Code   int
	Reason string
}

// orders are all that rank 0 wants from an instance, likewise.
type orders struct {
	Serial       int
	Addr         string               // of the rendezvous server
	LivenessPort control.LivenessPort // zero if the instance is to try again later

	Launches  int           // how many agents have been requested
	Plan      *control.Plan // for the last of them, until it has started
	Run       *RunOrder
	Terminate bool
	Outcome   *outcome // of the job
}

// RunOrder starts the command.
type RunOrder struct {
	Env     []string
	Master  string // the IP address of rank 0
	Salvage string // instructions for the user
}

// seat is what rank 0 knows about an instance that it has admitted.
type seat struct {
	status instanceStatus
	orders orders
	ip     string
	heard  time.Time // when its last request has arrived
	gone   bool      // it has died, left, been replaced, or been unreachable for the outage timeout
}

// participantList decides which instances belong to a job, and how the job ends. It has no lock, no clock and no I/O.
type participantList struct {
	seats   []*seat // by rank; nil until that instance has arrived
	missing int
	arrived map[string]bool // the IDs of all instances, including the refused

	// contenders has the time of the first request of each instance that has found its rank taken, by ID.
	contenders map[string]time.Time

	cause  error   // the first reason to end the job early
	code   int     // the exit status of the first failure
	faults []error // the failures that no command has reported

	hasLostInstance bool
}

func newParticipantList(own instanceStatus) participantList {
	a := own.Arrival
	r := participantList{seats: make([]*seat, a.Count), missing: a.Count - 1, arrived: map[string]bool{a.ID: true}}
	r.contenders = map[string]time.Time{}
	r.seats[0] = &seat{status: instanceStatus{Arrival: a}}
	r.record(r.seats[0], own)
	return r
}

// find returns nil unless a has been admitted.
func (r *participantList) find(a arrival) *seat {
	if a.Rank < 0 || a.Rank >= len(r.seats) || r.seats[a.Rank] == nil || r.seats[a.Rank].status.Arrival.ID != a.ID {
		return nil
	}
	return r.seats[a.Rank]
}

// admit gives a new instance its seat. It returns neither that nor an error if the instance is to try again.
func (r *participantList) admit(a arrival, now time.Time) (*seat, error) {
	if own := r.seats[0].status.Arrival; a.Version == own.Version && a.Launch != own.Launch {
		return nil, fmt.Errorf("%s belongs to another job; give each job its own --rendezvous", own)
	}
	if r.mayBeReplacement(a, now) {
		return nil, nil
	}
	r.arrived[a.ID] = true
	if err := r.check(a); err != nil {
		// The instance probably stands for one that is missing, so waiting would be futile. But a job that has all of
		// its instances must survive a stray one.
		if r.missing > 0 && r.cause == nil {
			r.fail(err)
		}
		return nil, err
	}
	r.seats[a.Rank] = &seat{status: instanceStatus{Arrival: a}}
	r.missing--
	return r.seats[a.Rank], nil
}

// mayBeReplacement reports whether a has a rank that is taken, by an instance that may have vanished. A scheduler that
// starts a rank again knows more than we do, so the job then ends instead of waiting for the outage timeout. The new
// instance keeps trying, and so joins the next job.
func (r *participantList) mayBeReplacement(a arrival, now time.Time) bool {
	own := r.seats[0].status.Arrival
	if a.Version != own.Version || a.Count != own.Count || a.Rank < 1 || a.Rank >= own.Count || r.seats[a.Rank] == nil {
		return false
	}
	old := r.seats[a.Rank]
	if old.gone {
		return true
	}

	// An instance that is alive polls every second. So any request since the new one has come proves that the rank was
	// started twice. Silence from before does not count, since this process may itself have been suspended.
	since, isKnown := r.contenders[a.ID]
	if !isKnown {
		since = now
		r.contenders[a.ID] = now
	}
	if old.heard.After(since) {
		if r.cause == nil || r.missing > 0 {
			return false
		}

		// This job is ending, so the new instance is early for the next one. The old one may still vanish, and the end
		// must then not wait for it.
		r.contenders[a.ID] = now
		return true
	}
	if now.Sub(since) > control.LostAfter {
		r.lose(old, "does not answer, and has been replaced by "+a.String())
	}
	return true
}

func (r *participantList) check(a arrival) error {
	own := r.seats[0].status.Arrival
	switch {
	case a.Version != own.Version:
		return fmt.Errorf("%s has version %s of benchfs, but %s has %s", a, a.Version, own, own.Version)
	case a.Count != own.Count || a.Rank < 0 || a.Rank >= own.Count:
		return fmt.Errorf("%s expects %d nodes, but %s expects %d", a, a.Count, own, own.Count)
	case r.seats[a.Rank] != nil:
		return fmt.Errorf("rank %d has arrived twice, from %s and from %s; unless one has replaced the other, "+
			"give each node its own rank, and each job its own --rendezvous",
			a.Rank, r.seats[a.Rank].status.Arrival.Hostname, a.Hostname)
	case a.HasCommand != own.HasCommand:
		return fmt.Errorf("only one of %s and %s has a command", own, a)
	}

	// Only rank 0's flags take effect, and the user must not believe that others do.
	for _, flags := range []map[string]string{own.Flags, a.Flags} {
		for _, name := range slices.Sorted(maps.Keys(flags)) {
			if a.Flags[name] != own.Flags[name] {
				return fmt.Errorf("--%s is %s for %s, but %s for %s; give all instances the same flags",
					name, cmp.Or(a.Flags[name], "missing"), a, cmp.Or(own.Flags[name], "missing"), own)
			}
		}
	}
	for rank, s := range r.seats {
		if s != nil && s.status.Arrival.Machine == a.Machine {
			return fmt.Errorf("ranks %d and %d are both on %s; %s", rank, a.Rank, a.Hostname, onePerNode)
		}
	}
	return nil
}

// commandError is the failure of an instance's command, as a reason to end the job.
type commandError struct{ error }

// terminationError is a signal that an instance has received, as such a reason.
type terminationError struct{ error }

// record takes an instance's status, and reports whether it is news. A request that was given up can overtake a later
// one.
func (r *participantList) record(s *seat, status instanceStatus) bool {
	if status.Serial <= s.status.Serial {
		return false
	}
	s.status = status
	s.gone = s.gone || status.Leaving
	if status.Terminated {
		r.end(terminationError{fmt.Errorf("%s was told to terminate", status.Arrival)})
	}
	if exit := status.Exit; exit != nil && exit.Code != 0 {
		r.code = cmp.Or(r.code, exit.Code)
		r.end(commandError{fmt.Errorf("%s: %s", status.Arrival, exit.Reason)})
	}
	return true
}

// lose records that nothing more can be expected of an instance.
func (r *participantList) lose(s *seat, reason string) {
	if !s.gone {
		s.gone = true
		r.hasLostInstance = true
		r.fail(fmt.Errorf("%s %s", s.status.Arrival, reason))
	}
}

func (r *participantList) end(cause error) { r.cause = cmp.Or(r.cause, cause) }

func (r *participantList) fail(err error) {
	r.end(err)
	r.code = cmp.Or(r.code, 1)
	r.faults = append(r.faults, err)
}

func (s *seat) isPresent() bool { return s != nil && !s.gone }

func (s *seat) isRunning() bool { return s.isPresent() && s.status.Exit == nil }

func (r *participantList) haveCommandsEnded() bool {
	return !slices.ContainsFunc(r.seats, (*seat).isRunning)
}

func (r *participantList) hasSignaledInstance() bool {
	return slices.ContainsFunc(r.seats, func(s *seat) bool { return s != nil && s.status.Terminated })
}

func (r *participantList) haveAllLeft() bool { return !slices.ContainsFunc(r.seats, (*seat).isPresent) }

func (r *participantList) haveAllArrived() bool { return len(r.arrived) >= len(r.seats) }

// describeMissing returns a phrase such as "ranks 1 and 4-7".
func (r *participantList) describeMissing() string {
	var runs []string
	for rank := 0; rank < len(r.seats); rank++ {
		if r.seats[rank] != nil {
			continue
		}
		first := rank
		for rank+1 < len(r.seats) && r.seats[rank+1] == nil {
			rank++
		}
		run := strconv.Itoa(first)
		if rank > first {
			run += fmt.Sprint("-", rank)
		}
		runs = append(runs, run)
	}
	return english.PluralWord(r.missing, "rank", "") + " " + english.WordSeries(runs, "and")
}

// addFaults returns err together with the faults that it lacks.
func (r *participantList) addFaults(err error) error {
	// They come first, since err may end with a command to copy.
	faults := slices.DeleteFunc(slices.Clone(r.faults), func(fault error) bool { return errors.Is(err, fault) })
	if len(faults) == 0 {
		return err
	}
	return errors.Join(append(faults, err)...)
}
