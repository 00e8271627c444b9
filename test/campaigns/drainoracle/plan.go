package drainoracle

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/jobfault"
	"github.com/benchfs/benchfs/test/support/storage"
)

// ending is how a job ends, unless a fault or a failpoint ends it first.
type ending string

const (
	succeed         ending = "the command succeeds"
	fail            ending = "the command fails"
	terminate       ending = "SIGTERM"
	kill            ending = "SIGKILL while the programs run"
	killAfterWait   ending = "SIGKILL right after drain wait"
	killInLastRound ending = "SIGKILL soon after the command"
	onlyRestore     ending = "SIGKILL after the restore" // for an extra job that checks the last of a series
)

// pause is what happens halfway through a job, before its faults. Each kind ends with an exact comparison of the
// mount and the destination, and with edits by the owner.
type pause string

const (
	noPause     pause = "no pause"
	pauseToWait pause = "pause for drain wait"
	pauseToIdle pause = "pause until the drain catches up unasked"
)

// overflow is when a job writes more than its disks hold.
type overflow string

const (
	noOverflow           overflow = "no overflow"
	overflowBeforeFaults overflow = "overflow before the faults" // only without a failpoint, since it must complete
	overflowBesideFaults overflow = "overflow beside the faults"
)

type fault struct {
	jobfault.Kind
	host     int
	atLeader bool          // strikes the host of the metadata leader instead
	duration time.Duration // 0 unless it is undone
}

func (f fault) String() string { return fmt.Sprintf("%v (h%d) for %v", f.Kind, f.host+1, f.duration) }

// isHarmless reports whether f may do no more than stall the job. A mount that is out of reach for 3 s loses its
// delegations, and with them its changes, if programs on other hosts use the same files.
func (f fault) isHarmless() bool {
	switch f.Action {
	case jobfault.Kill:
		return f.Role == hosts.SSH || f.Role == hosts.Daemon
	case jobfault.Pause, jobfault.Unplug:
		harmless := []hosts.Role{hosts.SSH, hosts.Agent, hosts.Coordinator, hosts.Task}
		return slices.Contains(harmless, f.Role) || f.duration <= time.Second
	}
	return false
}

// allowsFinalState reports whether the job must still deliver its final state after f.
func (f fault) allowsFinalState() bool {
	signals := []jobfault.Action{jobfault.Terminate, jobfault.HangUp, jobfault.CancelJob}
	return f.isHarmless() || f.Is(jobfault.Kill, hosts.Task) || f.Is(jobfault.Kill, hosts.Coordinator) ||
		slices.Contains(signals, f.Action) || f.Action == jobfault.FillDestination
}

type jobPlan struct {
	seed     uint64
	replicas int
	launcher int           // index of the host of 'benchfs run'
	skew     time.Duration // by which the daemons' clocks jump, each at its own moment
	isSlow   bool          // a rate limit lets the programs overwrite what a round has yet to copy

	startsFull bool // the ballast comes before the programs; otherwise after the pause
	overflow   overflow

	isSerial bool
	ranks    int  // concurrent programs on each mount; 1 if isSerial
	waits    bool // 'benchfs drain wait' runs beside the programs; otherwise the drain must advance by itself
	pause    pause
	faults   []fault
	crash    string // a failpoint that kills the process which publishes
	ending   ending

	// What happens between the end and the next job.
	isEdited      bool
	recoveryKills int
	isRecovered   bool // by the command; otherwise the next job must recover
	isUndone      bool // with the command that the job has printed, if any
}

func (p jobPlan) String() string {
	return fmt.Sprintf("replicas %d, launched on h%d, skew %v, slow %t, serial %t, ranks %d, waits %t, %s, "+
		"starts full %t, %s, faults %q, failpoint %q, %s", p.replicas, p.launcher+1, p.skew, p.isSlow, p.isSerial,
		p.ranks, p.waits, p.pause, p.startsFull, p.overflow, p.faults, p.crash, p.ending)
}

// seriesLength is the number of consecutive seeds whose jobs share a destination. Starting a job is much of its cost,
// so each also serves to check what the previous one has left.
const seriesLength = 5

// plan is a series of jobs.
type plan struct {
	first   uint64 // the seed of the first job
	storage storage.Kind
	isLarge bool
	jobs    []jobPlan
}

// newPlan returns the series that includes a seed. Seeds start at 1. The kinds of storage take turns.
func newPlan(seed uint64, kinds []storage.Kind) plan {
	series := (seed - 1) / seriesLength
	p := plan{first: series*seriesLength + 1, storage: kinds[series%uint64(len(kinds))], isLarge: series%7 == 3}
	for i := range uint64(seriesLength) {
		p.jobs = append(p.jobs, drawJob(p.first+i, p.canFill()))
	}

	// One job of each series must show releases, fetches and waits. A failpoint could end it before that, and so could
	// the short timeout of a job that loses a host.
	i := slices.IndexFunc(p.jobs, func(j jobPlan) bool { return j.crash == "" && !j.losesHost() })
	sure := &p.jobs[max(0, i)]
	if i < 0 {
		sure.crash = ""
		sure.faults = nil
	}
	sure.isSlow = false
	sure.overflow = overflowBeforeFaults
	return p
}

// canFill reports whether the destination is on the site's own disk, which a fault can fill.
func (p plan) canFill() bool { return p.storage.Name == "tmpfs" || p.storage.IsLayer }

func drawJob(seed uint64, canFill bool) jobPlan {
	r := rand.New(rand.NewPCG(seed, 0))
	p := jobPlan{
		seed:        seed,
		replicas:    pick(r, 1, 1, 2, 3),
		launcher:    r.IntN(numHosts),
		isSlow:      r.IntN(3) == 0,
		isSerial:    r.IntN(3) == 0,
		waits:       r.IntN(4) > 0,
		pause:       pick(r, noPause, noPause, noPause, noPause, pauseToWait, pauseToWait, pauseToWait, pauseToIdle),
		ending:      pick(r, succeed, succeed, fail, terminate, kill, kill, killAfterWait, killInLastRound),
		isEdited:    r.IntN(3) == 0,
		isRecovered: r.IntN(2) == 0,
		isUndone:    r.IntN(2) == 0,
	}
	if r.IntN(10) == 0 {
		p.skew = pick(r, -time.Hour, -2*time.Second, 2*time.Second, time.Hour)
	}

	switch r.IntN(5) {
	case 0, 1:
		p.recoveryKills = r.IntN(3)
		p.crash = pick(r,
			formatCrash("record", r.IntN(4)), formatCrash("finish", r.IntN(4)),
			formatCrash("step", r.IntN(10)), formatCrash("step", r.IntN(30)), formatCrash("step", r.IntN(60)))
	case 2, 3:
		for count := pick(r, 1, 1, 2); len(p.faults) < count; {
			// Without a majority of its hosts, a job only waits for its timeouts.
			f := drawFault(r, p.launcher)
			if canFill && r.IntN(4) == 0 { // few kinds of storage can have this fault
				f = fault{Action: jobfault.FillDestination, duration: time.Second}
			}
			if !canFill && f.Action == jobfault.FillDestination || p.losesHost() && f.Action == jobfault.PowerOff {
				continue
			}
			p.faults = append(p.faults, f)
		}
	}

	p.ranks = 1
	if !p.isSerial {
		p.ranks += r.IntN(maxRanks)
	}

	// The owner can edit few files of a job that has begun to release them.
	p.startsFull = p.pause == noPause || r.IntN(2) == 0
	p.overflow = pick(r, noOverflow, noOverflow, noOverflow, overflowBesideFaults)
	return p
}

func formatCrash(point string, passes int) string {
	return fmt.Sprintf("publish.%s.before=%d*off->kill", point, passes)
}

func drawFault(r *rand.Rand, launcher int) fault {
	f := fault{Kind: pick(r, jobfault.Kinds...), host: r.IntN(numHosts)}
	if r.IntN(6) == 0 { // the mounts hold what a snapshot must not miss
		f.Kind = jobfault.Kind{Action: pick(r, jobfault.Kill, jobfault.Pause), Role: hosts.Mount}
	}

	switch f.Role {
	case hosts.Coordinator:
		f.host = launcher
	case hosts.Daemon, hosts.Any:
		f.atLeader = r.IntN(2) == 0
	}

	switch f.Action {
	case jobfault.Pause, jobfault.Unplug: // the longer one outlasts a delegation and an election
		f.duration = pick(r, time.Second, 6*time.Second)
	case jobfault.FillScratch, jobfault.FillDestination:
		f.duration = time.Second
	}
	return f
}

func (p jobPlan) losesHost() bool {
	return slices.ContainsFunc(p.faults, func(f fault) bool { return f.Action == jobfault.PowerOff })
}

func (p jobPlan) hasOnly(match func(fault) bool) bool {
	return !slices.ContainsFunc(p.faults, func(f fault) bool { return !match(f) })
}
