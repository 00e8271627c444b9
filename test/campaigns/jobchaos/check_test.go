package jobchaos

import (
	"io/fs"
	"maps"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/jobfault"
)

const (
	shard, movedShard, renamed = "out/step.tmp/shard", "out/step/shard", "out/step"
	marker, link, part         = "out/marker", "out/latest", "out/part-1"

	conflict  = bothEdited + ".benchfs-conflict-1"
	survivors = survivorsPrefix + "1/"

	advice = "\nTo salvage it:\n  benchfs run"
)

// newFlawless returns a job without faults or violations. h1 has written everything, and synced only the shard.
func newFlawless(extra ...record) observation {
	records := []record{{Op: opStarted}, {Op: opEdited}}
	for _, r := range []record{
		{Path: shard, Size: chunkBytes},
		{Path: renamed, From: "out/step.tmp", Shards: []string{shard}},
		{Path: "out/a", Size: 20},
		{Path: marker, Size: 20, Shards: []string{"out/a"}},
		{Path: "out/b", Size: 20},
		{Path: link, Target: "new", Shards: []string{"out/b"}},
		{Path: part, Size: 20},
		{Path: bothEdited, Size: editBytes},
	} {
		for _, r.Op = range []op{opBegin, opSynced, opClosed} {
			if r.Op != opSynced || r.Path == shard {
				records = append(records, r)
			}
		}
	}
	o := observation{plan: plan{replicas: 1}, history: newHistory(append(records, extra...)), before: tree{
		"input": {data: "input"}, link: {mode: fs.ModeSymlink, data: "old"}, resultDir: {mode: resultMode},
		editedDir: {mode: fs.ModeDir}, sourceEdited: {}, sourceDeleted: {}, bothEdited: {},
	}}
	t := maps.Clone(o.before)
	for _, r := range o.results {
		t[r.Path] = entry{data: r.data, gid: resultGID, hasACL: true}
	}
	t[movedShard] = t[shard]
	t[renamed], t[link] = entry{mode: fs.ModeDir}, entry{mode: fs.ModeSymlink, data: "new"}
	t[sourceEdited], t[conflict] = entry{data: editedData(sourceEdited)}, entry{data: editedData(bothEdited)}
	t[editedDir] = entry{mode: editedMode}
	delete(t, shard)
	delete(t, sourceDeleted)
	o.job = attempt{tree: t, output: "kept both versions of " + bothEdited}
	return o
}

type change = func(*observation)

func lose(name string) change { return func(o *observation) { delete(o.job.tree, name) } }

func revert(name string) change { return func(o *observation) { o.job.tree[name] = o.before[name] } }

func alter(name string, f func(*entry)) change {
	return func(o *observation) {
		e := o.job.tree[name]
		f(&e)
		o.job.tree[name] = e
	}
}

// withhold turns all results into survivors.
func withhold(o *observation) {
	for _, name := range []string{movedShard, renamed, "out/a", marker, "out/b", link, part, bothEdited} {
		o.job.tree[survivors+name] = o.job.tree[name]
		delete(o.job.tree, name)
	}
	revert(link)(o)
	withholdEdit(o)
}

// withholdEdit leaves the owner's version in place of the job's.
func withholdEdit(o *observation) {
	o.job.tree[bothEdited] = entry{data: editedData(bothEdited)}
	delete(o.job.tree, conflict)
}

// losePart withholds the results because one is missing.
func losePart(o *observation) {
	withhold(o)
	lose(survivors + part)(o)
}

func exit(status int, output string) change {
	return func(o *observation) { o.job.status, o.job.output = status, survivors+"\n"+output }
}

func suffer(a jobfault.Action, role hosts.Role, host int) change {
	return func(o *observation) {
		f := fault{Action: a, Role: role, host: host}
		if f.endsMount() {
			f.phase = phaseStageOut // see TestCheckDeadMount for the earlier phases
		}
		o.faults = append(o.faults, f)
	}
}

// outlast makes the latest fault longer than stage-out waits.
func outlast(o *observation) { o.faults[len(o.faults)-1].duration = 2 * shortOutage }

func journal(records ...record) change { return func(o *observation) { *o = newFlawless(records...) } }

// salvageWith adds a salvage run that changes nothing.
func salvageWith(status int) change {
	return func(o *observation) { o.salvage = &attempt{status: status, tree: o.job.tree, output: survivors} }
}

func expect(t *testing.T, name string, want violation, changes ...change) {
	t.Helper()
	o := newFlawless()
	for _, f := range changes {
		f(&o)
	}
	if got := check(o); len(got) != min(len(want), 1) || want != "" && got[want] == nil {
		t.Errorf("%s: want only %q, got:\n%v", name, want, got)
	}
}

var (
	fullDisk  = suffer(jobfault.FillDestination, hosts.Any, 0)
	preempted = func(o *observation) {
		suffer(jobfault.Preempt, hosts.Any, 0)(o)
		o.job.status = statusKilled
		o.job.kept = []string{"h1"}
	}
	admitted = exit(1, "/project/"+part+": lost"+advice)
)

func TestCheckStatus(t *testing.T) {
	unknown := exit(1, "not all of their names can be known"+advice)
	expect(t, "flawless", "")
	expect(t, "silent", silentLoss, fullDisk, losePart)
	expect(t, "silent about a dead mount", silentLoss, suffer(jobfault.Kill, hosts.Mount, 0), fullDisk, losePart)
	expect(t, "only survivors", silentLoss, fullDisk, withhold)
	expect(t, "named", "", fullDisk, losePart, admitted)
	expect(t, "another is named", unnamedLoss, fullDisk, losePart, exit(1, part+"0: lost"+advice))
	expect(t, "survivors need a list", unnamedLoss, fullDisk, losePart, exit(1, "left as it was"+advice))
	expect(t, "no advice", noAdvice, fullDisk, losePart, exit(1, part))
	expect(t, "only a precaution", noAdvice, fullDisk, losePart,
		exit(1, part+"\nIf stage-out fails. To salvage it:\nrun"))
	expect(t, "name died with its host", "", suffer(jobfault.Kill, hosts.Any, 0), losePart, unknown)
	expect(t, "the agent has the name", unnamedLoss, suffer(jobfault.Kill, hosts.Mount, 0), losePart, unknown)
	expect(t, "false excuse", unnamedLoss, fullDisk, suffer(jobfault.Kill, hosts.Mount, 1), losePart, unknown)
	expect(t, "survivors not named", unnamedLoss, fullDisk, withhold, admitted, func(o *observation) {
		o.job.output = advice
	})
	expect(t, "cut", wrongData, fullDisk, losePart, alter(part, func(e *entry) { e.data = "cut" }), admitted)
	cut := alter(survivors+part, func(e *entry) { e.data = e.data[:9] })
	expect(t, "cut survivor", cutShort, suffer(jobfault.Kill, hosts.Any, 0), withhold, cut, unknown)
	expect(t, "misread", wrongData, journal(record{Op: opMisread}))
	expect(t, "never closed", "", journal(record{Op: opBegin, Path: "x"}), lose("x"))
	open := journal(record{Op: opBegin, Path: backgroundPath}, record{Op: opSynced, Path: backgroundPath, Size: 20})
	expect(t, "still open", cutShort, open)
	expect(t, "synced only", silentLoss, open, fullDisk, suffer(jobfault.Unplug, hosts.Any, 0), outlast,
		lose(backgroundPath))
	expect(t, "bare", bareWrite, func(o *observation) { o.bare = []string{part} })
}

func TestCheckRecovery(t *testing.T) {
	h1Dead, h2Dead := suffer(jobfault.PowerOff, hosts.Any, 0), suffer(jobfault.PowerOff, hosts.Any, 1)
	slow := func(o *observation) { o.stageOut = 40 * time.Second }
	expect(t, "always fails", notRecovered, suffer(jobfault.Kill, hosts.Daemon, 0), exit(1, ""))
	expect(t, "task saw an error", notRecovered, journal(record{Op: opFailed}), suffer(jobfault.Unplug, hosts.Any, 0))
	expect(t, "lost with its host", "", h1Dead, losePart, admitted)
	expect(t, "survivor", notSaved, h2Dead, losePart, admitted)
	stranded := func(o *observation) { o.deadChunks = []byte(generate(part, 20)) }
	expect(t, "placed on the dead host", "", h2Dead, stranded, losePart, admitted)
	expect(t, "terminated", notSaved, suffer(jobfault.Terminate, hosts.Coordinator, 0), losePart, admitted)
	expect(t, "slow", tooSlow, h2Dead, slow)
	expect(t, "slow machine", "", h2Dead, slow, func(o *observation) { o.startup = 5 * time.Second })
	expect(t, "salvage fails", salvageFailed, salvageWith(1))
	expect(t, "salvage lies", silentLoss, fullDisk, losePart, admitted, salvageWith(0))
	deadMount := suffer(jobfault.Kill, hosts.Mount, 1)
	expect(t, "withheld without a loss", notSaved, suffer(jobfault.Kill, hosts.Task, 0), withhold, admitted)
	expect(t, "left among the survivors", silentLoss, fullDisk, withhold, admitted, salvageWith(0))
	expect(t, "beyond repair", "", deadMount, withhold, admitted, salvageWith(1))
	expect(t, "given up without a copy", notSaved, fullDisk, deadMount, losePart, admitted, salvageWith(1))
	removed := func(o *observation) { o.job.removed = true }
	expect(t, "takeover gives up", notSaved, fullDisk, losePart, exit(statusKilled, ""), removed)
	expect(t, "work area", leftBehind, alter(workDir, func(*entry) {}))
	expect(t, "hung", hung, fullDisk, exit(statusHung, ""))
	expect(t, "process", leftBehind, func(o *observation) { o.job.leftovers = []string{"h1: daemon"} })
	expect(t, "data", leftBehind, func(o *observation) { o.job.kept = []string{"h1"} })
}

func TestCheckDeadMount(t *testing.T) {
	for _, role := range []hosts.Role{hosts.Mount, hosts.Agent} {
		killed := func(o *observation) {
			suffer(jobfault.Kill, role, 1)(o)
			o.faults[0].phase = phaseCommand
		}
		reported := exit(1, "h2: its mount has died")
		expect(t, "reported", "", killed, withhold, reported)
		expect(t, "succeeded", ignoredDeath, killed)
		expect(t, "unexplained", ignoredDeath, killed, withhold, exit(1, ""))
		expect(t, "published", ignoredDeath, killed, reported)
	}
}

func TestCheckAtomicity(t *testing.T) {
	expect(t, "nothing", "", preempted, losePart)
	expect(t, "prefix", mixedStates, preempted, lose(part), withholdEdit)
	expect(t, "old link", mixedStates, preempted, revert(link))
	expect(t, "written after the snapshot", "", preempted, outlast, lose(part), withholdEdit)
	expect(t, "overtaken", mixedStates, preempted, outlast, revert(link))
	for _, name := range []string{movedShard, "out/a", "out/b"} {
		o := newFlawless()
		lose(name)(&o)
		if check(o)[tornCheckpoint] == nil {
			t.Errorf("a checkpoint passes without %s", name)
		}
	}
}

func TestCheckSource(t *testing.T) {
	for _, name := range []string{sourceEdited, sourceDeleted, conflict, editedDir} {
		expect(t, name, sourceChanged, revert(name))
	}
	expect(t, "rewritten", sourceChanged, alter("input", func(e *entry) { e.ctime++ }))
	expect(t, "mode", sourceChanged, alter(resultDir, func(e *entry) { e.mode &^= fs.ModeSetgid }))
	expect(t, "silent conflict", sourceChanged, exit(0, ""))
	expect(t, "job's version dropped", silentLoss, fullDisk, outlast, withholdEdit)
	expect(t, "group", notInherited, alter(part, func(e *entry) { e.gid = 1 }))
	expect(t, "ACL", notInherited, alter(part, func(e *entry) { e.hasACL = false }))
}

func TestPlansCoverAllFaults(t *testing.T) {
	var all faults
	const seeds = 3000
	recoverable := 0
	for seed := range uint64(seeds) {
		p := newPlan(seed, anyForm)
		all = append(all, p.faults...)
		if !reflect.DeepEqual(p, newPlan(seed, anyForm)) {
			t.Fatalf("seed %d has two plans", seed)
		}
		if p.faults.all(fault.isRecoverable) {
			recoverable++
		}
	}
	for _, k := range slices.Compact(slices.Clone(jobfault.Kinds)) {
		for p := range numPhases {
			if !all.has(func(f fault) bool { return f.Kind == k && (f.phase == p || k.Role == hosts.Task) }) {
				t.Errorf("no plan has %v in %v", k, p)
			}
		}
	}
	if recoverable < seeds/4 {
		t.Errorf("only %d of %d jobs must succeed", recoverable, seeds)
	}
}
