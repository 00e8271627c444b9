package rendezvous

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/launch/spawn"
)

// methodPoll is the only request of an instance. The response waits for new orders, for at most control.PingInterval.
const methodPoll control.Method[instanceStatus, orders] = "/poll"

// Server is rank 0's link to all instances, including itself. They do for the coordinator what ssh or srun
// otherwise does, and run the command.
type Server struct {
	config       *Config
	log          *log.Logger
	livenessPort control.LivenessPort
	opened       time.Time
	tasks        *wait.Group

	ending context.Context // canceled, with participants.cause, when the job is to end early
	cancel context.CancelCauseFunc

	// mu guards the fields below.
	mu           sync.Mutex
	participants participantList
	watches      map[*seat]*control.Watch
	ownIP        string     // as the others reach it
	rule         StatusRule // nil until the job's work has ended, and so also after a failed start
	outcome      *outcome
	changed      chan struct{} // closed and replaced by update
}

// openRendezvousServer admits instances until stop is called. own is the status of this one.
func openRendezvousServer(
	c *Config, r *rendezvous, own instanceStatus, logger *log.Logger,
) (_ *Server, stop func(), _ error) {
	l, contents, err := r.listen(c.Interface)
	if err != nil {
		return nil, nil, err
	}
	credentials, err := r.openCredentials(contents)
	if err != nil {
		return nil, nil, errors.Join(err, l.Close())
	}

	m := &Server{
		config: c, log: logger, livenessPort: own.LivenessPort, opened: time.Now(), tasks: wait.NewGroup(),
		ownIP:        "127.0.0.1",
		participants: newParticipantList(own), watches: map[*seat]*control.Watch{}, changed: make(chan struct{}),
	}
	m.ending, m.cancel = context.WithCancelCause(context.Background())
	mux := http.NewServeMux()
	methodPoll.Handle(mux, m.exchange)
	server := &http.Server{Handler: mux, ReadHeaderTimeout: control.HeaderTimeout, ErrorLog: log.New(io.Discard, "", 0)}
	m.tasks.Go(func() { _ = control.ServeTLS(server, l, credentials) })
	m.tasks.Go(func() { m.findRival(r, own) })
	return m, func() {
		r.withdraw(contents)
		awaitTasks := m.tasks.Stop()
		control.ShutDownServer(server)
		awaitTasks()
	}, nil
}

// findRival visits the rendezvous while instances are missing. If it leads to another rank 0, both thus learn of the
// mistake, instead of waiting for each other.
func (m *Server) findRival(r *rendezvous, own instanceStatus) {
	for backoff.Sleep(m.tasks.Ctx, control.PingInterval) && !m.holds(m.participants.haveAllArrived) {
		if _, _, err := r.knock(m.tasks.Ctx, own); errors.As(err, new(control.RefusedError)) {
			m.update(func() {
				m.participants.fail(err)

				// The others go to the rival, so none is waited for here.
				m.opened = time.Time{}
			})
			return
		}
	}
}

// update calls change under the lock, and wakes all waiters.
func (m *Server) update(change func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	change()
	m.notifyLocked()
}

func (m *Server) notifyLocked() {
	if m.participants.cause != nil {
		m.cancel(m.participants.cause)
	}
	close(m.changed)
	m.changed = make(chan struct{})
}

// holds tests a condition under the lock.
func (m *Server) holds(condition func() bool) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return condition()
}

// await reports whether a condition, which it tests under the lock, holds before timeout has passed or ctx has ended.
func (m *Server) await(ctx context.Context, timeout time.Duration, condition func() bool) bool {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for {
		m.mu.Lock()
		done := condition()
		changed := m.changed
		m.mu.Unlock()
		if done || wait.Closed(ctx, changed) != nil {
			return done
		}
	}
}

// order changes the orders of all instances that have arrived.
func (m *Server) order(change func(*orders)) {
	m.update(func() {
		for _, s := range m.participants.seats {
			if s != nil {
				change(&s.orders)
				s.orders.Serial++
			}
		}
	})
}

// exchange serves methodPoll. Rank 0's own instance calls it directly.
func (m *Server) exchange(ctx context.Context, status instanceStatus) (o orders, _ error) {
	s, err := m.receive(ctx, status)
	if s == nil {
		return o, err
	}
	m.await(ctx, control.PingInterval, func() bool {
		o = s.orders
		o.Outcome = m.outcome
		return o.Serial > status.Seen || o.Outcome != nil
	})
	return o, nil
}

// receive records a status, and returns the seat of its instance. That is nil without an error if the instance is to
// try again.
func (m *Server) receive(ctx context.Context, status instanceStatus) (_ *seat, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()

	// A restarted job has the same address and secret, and a survivor of the last one must not take a seat in it.
	if status.RendezvousServer != "" && status.RendezvousServer != m.livenessPort.ID {
		return nil, errors.New("another job has taken the place of rank 0")
	}
	s := m.participants.find(status.Arrival)
	if s == nil {
		// A script may run two jobs in a row, and another node may get to the second before this one does.
		if m.outcome != nil && m.participants.missing == 0 {
			return nil, nil
		}
		defer m.notifyLocked()
		s, err = m.participants.admit(status.Arrival, time.Now())
		if s == nil {
			return nil, err
		}
		m.welcomeLocked(ctx, s, status.LivenessPort)
	}
	s.heard = time.Now()
	if w := m.watches[s]; w != nil {
		w.NotePing()
	}

	// Most requests only show that the instance is alive. If each woke all others, the cost would be quadratic.
	if m.participants.record(s, status) {
		m.notifyLocked()
	}
	return s, nil
}

// welcomeLocked notes the addresses of a new instance's connection, and watches the instance as agents do their
// coordinator. Names would not do: those of containers are often equal, or unknown to the others.
func (m *Server) welcomeLocked(ctx context.Context, s *seat, b control.LivenessPort) {
	local := ctx.Value(http.LocalAddrContextKey).(*net.TCPAddr)
	ownIP := local.IP.String()
	peer, _, _ := net.SplitHostPort(ctx.Value(control.PeerKey{}).(string))

	// An instance that comes by loopback shares this one's network, and so has the address that another reveals.
	if !local.IP.IsLoopback() {
		s.ip = peer
		m.ownIP = ownIP
	}
	s.orders = orders{Serial: 1, Addr: local.String(), LivenessPort: m.livenessPort}
	s.orders.LivenessPort.Host = cmp.Or(m.livenessPort.Host, ownIP)

	b.Host = cmp.Or(b.Host, peer)
	w := control.NewWatch(b)
	m.watches[s] = w
	m.tasks.Go(func() {
		w.AwaitLoss(m.tasks.Ctx, m.config.Outage)
		m.update(func() { m.participants.lose(s, "is gone: it was killed, or is unreachable") })
	})
}

// Gather waits for all instances, and returns the names of their nodes.
func (m *Server) Gather(ctx context.Context) (nodes []string, _ error) {
	missing := ""
	isComplete := func() bool {
		missing = m.participants.describeMissing()
		return m.participants.missing == 0
	}
	deadline := time.Now().Add(m.config.JoinTimeout)
	pause := timing.MinProgressLogInterval
	for ; !m.await(ctx, min(pause, time.Until(deadline)), isComplete); pause *= 2 {
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		if time.Until(deadline) <= 0 {
			return nil, fmt.Errorf("%s did not arrive at %s within %v; check that each node runs this line with the "+
				"same secret, or raise --join-timeout", missing, m.config.Rank.rendezvous, m.config.JoinTimeout)
		}
		m.log.Printf("waiting for %s at %s", missing, m.config.Rank.rendezvous)
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	for _, s := range m.participants.seats {
		name := s.status.Arrival.Node
		if slices.Contains(nodes, name) {
			return nil, fmt.Errorf("two ranks would salvage the node %s; start each on a host that has kept data", name)
		}
		nodes = append(nodes, name)
	}
	return nodes, m.participants.cause
}

// FormatCommand implements [spawn.Instances].
func (m *Server) FormatCommand(before, after []string) string {
	return m.config.Rank.formatCommand(before, after)
}

// StartAgent implements [spawn.Instances]. It has the instance of that rank start an agent.
func (m *Server) StartAgent(ctx context.Context, rank int, p control.Plan) (control.Hello, error) {
	var s *seat
	m.update(func() {
		s = m.participants.seats[rank]
		p.Host = cmp.Or(s.ip, m.ownIP)
		s.orders.Plan = &p
		s.orders.Launches++
		s.orders.Serial++
	})
	defer m.update(func() { s.orders.Plan = nil })

	var r launchResult
	hasResult := func() bool {
		r = s.status.Launched
		if s.gone {
			r = launchResult{Error: "its 'benchfs run' is gone"}
		}
		return s.gone || r.Number == s.orders.Launches
	}
	switch {
	case !m.await(ctx, m.config.Timeout, hasResult):
		return control.Hello{}, cmp.Or(context.Cause(ctx), context.DeadlineExceeded)
	case r.Interrupted:
		return control.Hello{}, spawn.InterruptedError{Err: errors.New(r.Error)}
	case r.Error != "":
		return control.Hello{}, errors.New(r.Error)
	}
	return r.Hello, nil
}

// RunCommands is like process.RunCommand, for the commands of all instances. If one fails, it terminates the others,
// which would wait for it in a collective operation forever. mounts ends, with the cause, when a mount has. isWhole
// reports whether the coordinator reaches all agents.
func (m *Server) RunCommands(
	mounts context.Context, isWhole func() bool, run RunOrder, signals <-chan os.Signal, onStop func(),
) (code int, left time.Duration) {
	m.order(func(o *orders) {
		run.Master = m.ownIP
		o.Run = &run
	})
	for m.ending.Err() == nil && !m.await(m.ending, timing.PollInterval, m.participants.haveCommandsEnded) {
		// This process's instance handles the real signals. But background.stopCommand also sends one.
		if len(signals) > 0 && <-signals == syscall.SIGTERM {
			cause := context.Cause(mounts)
			if cause == nil {
				cause = errors.New("rank 0 was told to terminate")
			}
			m.update(func() { m.participants.end(cause) })
		}
	}

	// After an outage, an instance can report its command's exit before a ping has reached its agent. The node's mount
	// would then not be finalized, and the job would fail.
	for end := time.Now().Add(m.config.Outage); !isWhole() && time.Now().Before(end) && m.ending.Err() == nil; {
		if mounts.Err() != nil {
			break // it fails anyway
		}
		backoff.Sleep(m.ending, timing.PollInterval)
	}

	var deadline time.Time
	if m.ending.Err() != nil {
		// onStop comes first, so that the drain keeps whatever the dying commands replace.
		m.log.Printf("%v; ending the job", context.Cause(m.ending))
		onStop()
		deadline = time.Now().Add(m.config.Grace)
		m.order(func(o *orders) { o.Terminate = true })

		// Each instance kills its command at the deadline. One that stays silent must not use up the time for
		// stage-out.
		m.await(context.Background(), m.config.Grace+control.PingTimeout, m.participants.haveCommandsEnded)

		// The signals so far were meant for the command. Two interrupts among them would abort stage-out.
		for len(signals) > 0 {
			<-signals
		}
	}
	m.update(func() {
		for _, s := range m.participants.seats {
			if s.isRunning() {
				m.participants.fail(fmt.Errorf("%s has not reported the end of its command", s.status.Arrival))
			}
		}
		code = m.participants.code
	})
	return code, max(0, time.Until(deadline))
}

// Ending returns a context that is canceled, with the cause, when the job is to end early.
func (m *Server) Ending() context.Context { return m.ending }

// HasFailedCommand reports whether the job is ending early because the command of an instance has failed.
func (m *Server) HasFailedCommand() bool {
	return errors.As(context.Cause(m.ending), new(commandError))
}

// HasLostInstance reports whether an instance was killed or replaced, or has been unreachable for too long.
func (m *Server) HasLostInstance() bool {
	return m.holds(func() bool { return m.participants.hasLostInstance })
}

// IsGone reports whether nothing more can be expected of the instance of a rank, which must have arrived.
func (m *Server) IsGone(rank int) bool {
	return m.holds(func() bool { return m.participants.seats[rank].gone })
}

// A StatusRule returns the exit status of a job whose work has ended, given what has happened to its instances at any
// time: whether one was lost, and whether one has received a termination signal. It is called under the server's lock,
// and so must not block or call the server.
type StatusRule func(hasLostInstance, hasSignaledInstance bool) int

// SetStatusRule says how the job's exit status follows from the fate of its instances. The coordinator cannot simply
// return that status, because an instance can be lost or signaled until rank 0 announces the outcome. If it sets no
// rule, its start has failed.
func (m *Server) SetStatusRule(rule StatusRule) { m.update(func() { m.rule = rule }) }

// decideLocked returns the status that the job's rule gives now.
func (m *Server) decideLocked() int {
	return m.rule(m.participants.hasLostInstance, m.participants.hasSignaledInstance())
}

// confirmOutcome follows the coordinator's end. Some results are right only if no host has vanished unnoticed. For
// those, each instance must show that it is still there, or counts as lost. ctx ends with a termination signal.
func (m *Server) confirmOutcome(ctx context.Context) {
	// A start that waits in vain for a vanished host fails like one that is misconfigured, but is worth running again.
	if m.holds(func() bool { return m.rule == nil }) {
		m.loseSilent(ctx, func() time.Duration { return control.LostAfter })
		return
	}

	// An instance that misses the outcome asks for another run. With any other outcome, the others exit for good, so
	// neither that instance nor its replacement would have a job to join. So none is told until all have answered.
	m.loseSilent(context.WithoutCancel(ctx), func() time.Duration {
		// The instances cannot exit during this wait, so it must end before a scheduler's SIGKILL.
		if ctx.Err() != nil || m.HasSignaledInstance() {
			return min(m.config.Outage, control.LostAfter)
		}
		return m.config.Outage
	})
}

// loseSilent waits until all instances answer or are gone, or until the job has the status for another run in any case,
// as after the arrival of a replacement. Once it has waited for as long as getPatience returns by then, it counts the
// silent instances as lost. It gives up without that if ctx ends.
func (m *Server) loseSilent(ctx context.Context, getPatience func() time.Duration) {
	r := &m.participants

	// Earlier requests prove nothing, since the host may have vanished a moment ago. New orders end the pending polls,
	// so a live instance sends the next at once.
	since := time.Now()
	m.order(func(*orders) {})

	// An answer also expires, or a host could vanish unnoticed while this waits for another.
	hasAnswered := func(s *seat) bool { return !s.heard.Before(since) && time.Since(s.heard) <= control.LostAfter }

	var silent []*seat
	isSettled := func() bool {
		silent = slices.DeleteFunc(slices.Clone(r.seats[1:]), func(s *seat) bool {
			return !s.isPresent() || hasAnswered(s)
		})
		return len(silent) == 0 || m.rule != nil && m.decideLocked() == process.ExitInterrupted
	}

	// A request without news wakes no waiter, so this has to poll. Most waits take one round trip. The time is added up
	// per pause, so that a suspension of this process does not count against the others.
	pauses := backoff.Exponential{Min: time.Millisecond, Max: timing.PollInterval}
	isAnnounced := false
	for waited := time.Duration(0); waited < getPatience() && !m.holds(isSettled); {
		if !isAnnounced && waited > control.PingTimeout {
			isAnnounced = true
			instances := english.Plural(len(silent), "instance", "")
			m.log.Printf("waiting up to %v for %s to answer", getPatience(), instances)
		}
		start := time.Now()
		if !pauses.Wait(ctx) {
			return
		}
		waited += control.MeasureWait(start)
	}

	m.update(func() {
		if !isSettled() {
			for _, s := range silent {
				r.lose(s, "does not answer")
			}
		}
	})
}

// HasSignaledInstance reports whether an instance has received a termination signal, even if the job was ending by
// then.
func (m *Server) HasSignaledInstance() bool { return m.holds(m.participants.hasSignaledInstance) }

// ListLeftovers describes the descendants that the commands have left.
func (m *Server) ListLeftovers() (names []string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, s := range m.participants.seats {
		if s.gone {
			continue
		}
		for _, name := range s.status.Leftovers {
			names = append(names, name+" on "+s.status.Arrival.Node)
		}
	}
	return names
}

// conclude adds what the instances have reported to the coordinator's results.
func (m *Server) conclude(code int, err error) (int, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	r := &m.participants
	if m.rule != nil {
		return m.decideLocked(), r.addFaults(err)
	}

	// The start has failed, and the coordinator has not seen why it was canceled.
	if r.cause != nil && errors.Is(err, context.Canceled) {
		err = r.cause
	}
	if code == 0 && (r.hasLostInstance || errors.As(r.cause, new(terminationError))) {
		code = process.ExitInterrupted
	}
	return cmp.Or(code, r.code), r.addFaults(err)
}

// dismiss gives the instances the job's outcome, and waits until they have it. ctx ends with a termination signal.
func (m *Server) dismiss(ctx context.Context, result outcome) {
	var latest time.Time
	m.update(func() {
		m.outcome = &result
		latest = m.opened.Add(min(m.config.Timeout, m.config.JoinTimeout))
	})

	// A check can fail before the others have even started. They would wait in vain, and never learn why.
	if !m.await(ctx, min(control.PingInterval, time.Until(latest)), m.participants.haveAllArrived) {
		if left := time.Until(latest); left > 0 && ctx.Err() == nil {
			m.log.Printf("waiting up to %v to notify the instances that have not arrived", left.Round(time.Second))
			m.await(ctx, left, m.participants.haveAllArrived)
		}
	}

	// An outage can still begin after confirmOutcome. An instance that misses the outcome fails, so only a success is
	// worth waiting for its end.
	if !m.await(context.Background(), control.PingTimeout, m.participants.haveAllLeft) && result.Code == 0 {
		m.await(ctx, m.config.Outage, m.participants.haveAllLeft)
	}
}
