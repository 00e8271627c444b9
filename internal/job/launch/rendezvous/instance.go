package rendezvous

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/nodedir"
	"github.com/benchfs/benchfs/internal/job/launch/process"
)

// Config describes one instance of 'benchfs run'. Fields without a comment are those of the job.
type Config struct {
	Rank       *Rank
	Program    string
	Interface  string
	Salvage    string
	Flags      map[string]string
	HasCommand bool

	Timeout, JoinTimeout, Grace, Outage time.Duration
	Log                                 io.Writer

	// CheckCommand returns a shell's exit code and an error if the command cannot be run on this node.
	CheckCommand func() (int, error)
	// RunCommand is [process.RunCommand] for the command, with these variables added to its environment.
	RunCommand func(variables []string, signals <-chan os.Signal, onStop func()) (process.Result, error)
	// Coordinate runs the job on rank 0, whose node has that name, and returns the job's exit code and error. ctx ends
	// if the start is to be given up. After a successful start, it must call [Server.SetStatusRule].
	Coordinate func(ctx context.Context, m *Server, node string) (int, error)
}

// Run takes part in a job until that has ended. signals are those that are meant for the command. It passes
// errors to report, and returns the exit status of the whole job.
func Run(ctx context.Context, c *Config, signals <-chan os.Signal, report func(error)) int {
	r, err := newRendezvous(c.Rank)
	if err != nil {
		report(err)
		return 1
	}

	// The liveness port shows that this process is alive, and so must outlast a termination signal.
	alive, closeLivenessPort := context.WithCancel(context.Background())
	defer closeLivenessPort()
	b, err := control.OpenLivenessPort(alive, false, c.Interface)
	if err != nil {
		report(err)
		return 1
	}

	a := newParticipant(c, c.describeInstance(b), signals)
	if c.Rank.Index == 0 {
		return c.lead(ctx, r, a, report)
	}
	code, err := c.follow(ctx, r, a, closeLivenessPort)
	report(err)
	return code
}

// describeInstance returns the first status of this process.
func (c *Config) describeInstance(b control.LivenessPort) instanceStatus {
	// What is unreadable stays empty, and the other parts then tell the machines apart.
	hostname, _ := os.Hostname()
	boot, _ := os.ReadFile("/proc/sys/kernel/random/boot_id")
	mounts, _ := os.Readlink("/proc/self/ns/mnt")
	return instanceStatus{Serial: 1, LivenessPort: b, Arrival: arrival{
		ID: b.ID, Version: version.String(), Rank: c.Rank.Index, Count: c.Rank.Count, Launch: c.Rank.launch,
		Flags: c.Flags, HasCommand: c.HasCommand,
		Hostname: hostname, Machine: hostname + string(boot) + mounts, Node: nameNode(c.Rank.Index, c.Salvage),
	}}
}

// nameNode returns the name of an instance's node. In a salvage run, the scheduler may have numbered the hosts
// differently, so a host that holds the data of exactly one node continues as that.
func nameNode(rank int, salvage string) string {
	entries, _ := os.ReadDir(salvage) // the agent reports missing data
	entries = slices.DeleteFunc(entries, func(e os.DirEntry) bool {
		_, err := os.Stat(filepath.Join(salvage, e.Name(), nodedir.JobMarkName))
		return err != nil
	})
	if len(entries) == 1 {
		return entries[0].Name()
	}
	return fmt.Sprint("rank", rank)
}

// lead is the part of rank 0.
func (c *Config) lead(ctx context.Context, r *rendezvous, a *participant, report func(error)) int {
	// The rendezvous file of a job that is still running must not be replaced.
	if r.file != "" {
		if _, _, err := r.knock(ctx, a.status); errors.As(err, new(control.RefusedError)) {
			report(err)
			return 1
		}
	}
	m, stop, err := openRendezvousServer(c, r, a.status, a.log)
	if err != nil {
		report(err)
		return 1
	}
	warnOfBinding(a.log)

	node := a.status.Arrival.Node
	var own sync.WaitGroup
	own.Go(func() { a.participate(context.Background(), m.exchange) })

	starting, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(m.ending, cancel)
	code, err := c.Coordinate(starting, m, node)
	m.confirmOutcome(ctx)

	// A signal cancels the start at once, and this instance's own report of it may still be on its way.
	m.update(func() {
		if ctx.Err() != nil && m.rule == nil {
			rank0 := m.participants.seats[0].status.Arrival
			m.participants.end(terminationError{fmt.Errorf("%s was told to terminate", rank0)})
		}
	})
	coordinatorCode := code
	code, err = m.conclude(code, err)

	// The coordinator has explained its own status, but not a signal or a loss that has come after its end.
	if code == process.ExitInterrupted && coordinatorCode != code && m.holds(func() bool { return m.rule != nil }) {
		a.log.Print(process.InterruptedNotice)
	}

	// The error is printed before any instance exits, since the scheduler may then kill this one.
	report(err)

	// Some failures have no error, such as that of a job whose results are complete but which has lost a daemon.
	result := outcome{Code: code, Reason: "rank 0 has printed the reason"}
	cause := context.Cause(m.ending)
	if err != nil && (code == 0 || cause == nil) {
		result.Code = cmp.Or(code, 1)
		cause = err
	}
	if cause != nil {
		// Every instance prints the reason, often to the same log.
		first, _, hasMore := strings.Cut(cause.Error(), "\n")
		result.Reason = first
		if hasMore {
			result.Reason += " (rank 0 has printed more)"
		}
	}
	m.dismiss(ctx, result)

	// This wait is not deferred. The instance ends only with an outcome, so a panic above would turn into a hang.
	stop()
	own.Wait()
	return result.Code
}

// follow is the part of the other ranks. leave closes this instance's liveness port.
func (c *Config) follow(ctx context.Context, r *rendezvous, a *participant, leave func()) (int, error) {
	// The instance arrives even so, or the others would wait for it.
	if code, err := c.CheckCommand(); err != nil {
		a.log.Print(err)
		a.status.Exit = &outcome{code, err.Error()}
	}
	rank0, first, err := c.join(ctx, r, a)
	if err != nil && ctx.Err() != nil {
		return process.ExitInterrupted, err
	} else if err != nil {
		return 1, err
	}
	defer rank0.HTTP.CloseIdleConnections()
	a.status.RendezvousServer = first.LivenessPort.ID

	var watching sync.WaitGroup
	defer watching.Wait()
	contact, lose := context.WithCancel(context.Background())
	defer lose()

	// An instance that has given up rank 0 reports nothing more. If rank 0 returns, it must not wait for those reports.
	context.AfterFunc(contact, leave)

	w := control.NewWatch(first.LivenessPort)
	watching.Go(func() {
		c.awaitLossOfRank0(contact, a.signaled, w)
		lose()
	})
	responses := make(chan struct{}, 1)
	admitted := a.status
	watching.Go(func() {
		r.awaitReplacement(contact, admitted, responses)
		lose()
	})

	result := a.participate(contact, func(ctx context.Context, s instanceStatus) (orders, error) {
		o, err := methodPoll.Post(ctx, rank0, s)
		if err == nil {
			w.NotePing()
			periodic.Wake(responses)
		} else if errors.As(err, new(control.RefusedError)) {
			lose()
		}
		return o, err
	})
	if result.Code != 0 {
		return result.Code, errors.New("the job has failed: " + result.Reason)
	}
	return 0, nil
}

// awaitLossOfRank0 returns when rank 0 has ended or been unreachable for too long, or when ctx ends. signaled ends with
// this instance's termination signal.
func (c *Config) awaitLossOfRank0(ctx, signaled context.Context, w *control.Watch) {
	untilSignaled, cancel := context.WithCancel(ctx)
	defer cancel()
	context.AfterFunc(signaled, cancel)
	w.AwaitLoss(untilSignaled, c.Outage)

	// A scheduler's SIGKILL follows its signal long before the outage timeout. The nodes need that time to save the
	// results and to clean up, so the wait shrinks. It still covers the grace period, during which rank 0 waits for
	// this instance too: a command may be saving its state, and an outage that ends in time must not cost its node.
	if signaled.Err() != nil {
		w.AwaitLoss(ctx, min(c.Outage, max(c.Grace, control.LostAfter)))
	}
}

// awaitReplacement returns when ctx has ended, or the rendezvous leads to another rank 0 than the one that has admitted
// this instance. It looks only while no responses of that one arrive. A scheduler that has started rank 0 again knows
// that the silent one is gone, and the new one is waiting for this node.
func (r *rendezvous) awaitReplacement(ctx context.Context, admitted instanceStatus, responses <-chan struct{}) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-responses:
		case <-time.After(control.PingTimeout):
			if _, _, err := r.knock(ctx, admitted); errors.As(err, new(control.RefusedError)) {
				return
			}
		}
	}
}

// join waits until rank 0 has admitted this instance. It may start minutes later, and its name may resolve later still.
func (c *Config) join(ctx context.Context, r *rendezvous, a *participant) (control.Peer, orders, error) {
	start := time.Now()
	nextMessage := timing.MinProgressLogInterval
	plausible := start // the last time at which the secret did not seem to be wrong
	for pauses := (backoff.Exponential{Min: process.ExitPollInterval, Max: control.PingInterval}); ; {
		rank0, first, err := r.knock(ctx, a.status)
		if err == nil || errors.As(err, new(control.RefusedError)) {
			return rank0, first, err
		}

		// Another secret may be that of a job which is just ending. A rendezvous file may also be left from one, and
		// is replaced only when rank 0 starts.
		if !errors.Is(err, errWrongSecret) || r.file != "" {
			plausible = time.Now()
		}
		switch waited := time.Since(start); {
		case time.Since(plausible) > control.PingTimeout:
			return control.Peer{}, first, fmt.Errorf("cannot join rank 0 at %w", err)
		case waited > c.JoinTimeout:
			return control.Peer{}, first, fmt.Errorf("rank 0 did not arrive at %s within %v (--join-timeout): %v",
				c.Rank.rendezvous, c.JoinTimeout, err)
		case waited > nextMessage:
			a.log.Printf("rank %d is waiting for rank 0: %v", c.Rank.Index, err)
			nextMessage = 2*waited + timing.MinProgressLogInterval
		}
		if !pauses.Wait(ctx) {
			return control.Peer{}, first, ctx.Err()
		}
	}
}

// warnOfBinding warns if this process is bound to one core of several, as mpirun does by default. The binding is not
// undone, since a site may rely on it to separate jobs.
func warnOfBinding(logger *log.Logger) {
	const threadsPerCore = 2
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	var bound, all, allowed unix.CPUSet
	if unix.SchedGetaffinity(0, &bound) != nil || bound.Count() > threadsPerCore {
		return
	}

	// The kernel reduces a request for all CPUs to those of the cgroup.
	all.Fill()
	err := errors.Join(unix.SchedSetaffinity(0, &all), unix.SchedGetaffinity(0, &allowed))
	_ = unix.SchedSetaffinity(0, &bound) // it was valid a moment ago
	if err == nil && allowed.Count() > bound.Count() {
		logger.Printf("warning: BenchFS and the command are bound to %d of %d CPUs; use 'mpirun --bind-to none' or "+
			"'srun --cpu-bind=none'", bound.Count(), allowed.Count())
	}
}
