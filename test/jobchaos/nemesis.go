package jobchaos

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/test/hosts"
)

var (
	readyPattern     = regexp.MustCompile(`ready in ([0-9.]+) s, with data in (\S+)`)
	stagedOutPattern = regexp.MustCompile(`stage-out.*: done|Stage-out is incomplete`)
)

// progress follows a job from outside.
type progress struct {
	home        string
	destination *destination

	phase phase
	began [numPhases]time.Time // when each phase was first seen
}

// update returns how far the job is into its phase, in percent. Time counts too, because the job may be stalled.
func (p *progress) update() int {
	const journalBytes, events = 7000, 130 // of the command until it waits, and of stage-out
	now := phaseStart
	work := 0
	log := readFile(path.Join(p.home, jobLog))
	journal, err := os.Stat(path.Join(p.home, journalFile))
	switch started := err == nil && journal.Size() > 0; {
	case stagedOutPattern.MatchString(log):
		now = phaseCleanUp
	case started && isCommandRunning(p.home):
		now = phaseCommand
		work = int(100 * journal.Size() / journalBytes)
	case started:
		now = phaseStageOut
		work = 10 + 90*p.destination.countEvents()/events
	case readyPattern.MatchString(log):
		now = phaseStageIn
	}
	p.phase = now
	if p.began[now].IsZero() {
		p.began[now] = time.Now()
	}
	length := [numPhases]time.Duration{700, 80, 5000, 15000, 5}[now] * time.Millisecond
	return max(work, int(100*time.Since(p.began[now])/length))
}

// await reports whether the job reaches a point before ctx ends. It polls less often in a phase that lasts.
func (p *progress) await(ctx context.Context, phase phase, percent int) bool {
	for ctx.Err() == nil {
		if done := p.update(); p.phase > phase || p.phase == phase && done >= percent {
			return true
		}
		backoff.Sleep(ctx, min(2*time.Millisecond+time.Since(p.began[p.phase])/200, 50*time.Millisecond))
	}
	return false
}

// nemesis injects a plan's faults.
type nemesis struct {
	plan plan
	site *hosts.Site
	job  progress

	repairs   errgroup.Group
	delivered faults    // each with the phase in which it really struck
	timeline  []string  // for comparison with the daemons' logs
	last      time.Time // of the latest delivery
}

// run undoes lasting faults, at the latest when ctx ends. Those before stage-out are undone before the command ends.
func (n *nemesis) run(ctx context.Context) (err error) {
	for _, late := range []bool{false, true} {
		for _, f := range n.plan.faults {
			if (f.phase >= phaseStageOut) == late && n.job.await(ctx, f.phase, f.percent) {
				err = errors.Join(err, n.inject(ctx, f))
			}
		}
		err = errors.Join(err, n.repairs.Wait(), hosts.WriteFile(path.Join(n.site.Home, finishFile), ""))
		n.job.await(ctx, phaseStageOut, 0)
	}
	return err
}

var errNoVictim = errors.New("no such process")

func (n *nemesis) inject(ctx context.Context, f fault) error {
	undo, err := n.strike(f)
	for err == errNoVictim && n.job.phase <= f.phase && f.phase < phaseCommand && ctx.Err() == nil {
		time.Sleep(50 * time.Millisecond)
		n.job.update()
		undo, err = n.strike(f) // it may have started by now
	}
	if err == errNoVictim {
		return nil
	} else if err != nil {
		return fmt.Errorf("%v: %w", f, err)
	}
	f.phase = n.job.phase
	n.last = time.Now()
	n.delivered = append(n.delivered, f)
	n.timeline = append(n.timeline, fmt.Sprint(n.last.Format("15:04:05.000 "), f))
	if f.duration > 0 {
		n.repairs.Go(func() error {
			backoff.Sleep(ctx, f.duration)
			return undo()
		})
	}
	return nil
}

var signals = map[action][]syscall.Signal{
	kill: {syscall.SIGKILL}, pause: {syscall.SIGSTOP}, terminate: {syscall.SIGTERM}, hangUp: {syscall.SIGHUP},
	interrupt: {syscall.SIGINT, syscall.SIGINT}, cancelJob: {syscall.SIGTERM},
	preempt: {syscall.SIGSTOP, syscall.SIGKILL, syscall.SIGKILL},
}

func (n *nemesis) strike(f fault) (undo func() error, _ error) {
	switch h := n.site.Hosts[f.host]; {
	case f.action == fillDestination:
		return n.site.Shared.Free, n.site.Shared.Fill()
	case h.IsOff():
		return nil, errNoVictim
	case f.action == unplug:
		return h.Plug, h.Unplug()
	case f.action == powerOff:
		return nil, errors.Join(h.PowerOff(), hosts.WriteFile(path.Join(n.site.Home, offPrefix+h.Name), ""))
	case f.action == fillScratch:
		return h.Scratch.Free, h.Scratch.Fill()
	}
	var victims []hosts.Process
	for _, s := range signals[f.action] {
		victims = append(victims, send(n.findVictims(f), s)...)
	}
	if len(victims) == 0 {
		return nil, errNoVictim
	}
	return func() error {
		n.site.Hosts[n.locate(f)].Signal(f.role, syscall.SIGCONT)
		return nil
	}, nil
}

// locate returns the host of f's processes.
func (n *nemesis) locate(f fault) int {
	if f.role == hosts.SSH {
		return n.plan.launcher
	}
	return f.host
}

func (n *nemesis) findVictims(f fault) (victims []hosts.Process) {
	for i, h := range n.site.Hosts {
		if i == n.locate(f) || f.action == cancelJob || f.action == preempt {
			victims = append(victims, h.Find(f.role)...)
		}
	}
	return slices.DeleteFunc(victims, func(p hosts.Process) bool {
		isWorkload := strings.Contains(strings.Join(p.Args, " "), " workload ")
		return f.role == hosts.Task && !isWorkload ||
			f.role == hosts.SSH && (isWorkload || !slices.Contains(p.Args, hostName(f.host)))
	})
}

// send returns the processes that have received the signal.
func send(to []hosts.Process, s syscall.Signal) []hosts.Process {
	return slices.DeleteFunc(to, func(p hosts.Process) bool { return syscall.Kill(p.PID, s) != nil })
}
