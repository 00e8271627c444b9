package jobchaos

import (
	"io/fs"
	"maps"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/hosts"
	"github.com/benchfs/benchfs/test/jobfault"
)

const (
	shard, movedShard, renamed = "out/step.tmp/shard", "out/step/shard", "out/step"
	marker, link, part         = "out/marker", "out/latest", "out/part-1"

	advice = "\nTo resume:\n  benchfs run"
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
	for i, r := range o.results {
		t[r.Path] = entry{data: r.data, gid: resultGID, hasACL: true, appeared: i + 1}
	}
	t[movedShard], t["src/conflict"] = t[shard], t[bothEdited]
	t[renamed], t[link] = entry{mode: fs.ModeDir, appeared: 2}, entry{mode: fs.ModeSymlink, data: "new", appeared: 6}
	t[sourceEdited], t[bothEdited] = entry{data: editedData(sourceEdited)}, entry{data: editedData(bothEdited)}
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

func appearAt(name string, event int) change {
	return alter(name, func(e *entry) { e.appeared = event })
}

func exit(status int, output string) change {
	return func(o *observation) { o.job.status, o.job.output = status, output }
}

func suffer(a jobfault.Action, role hosts.Role, host int) change {
	return func(o *observation) {
		o.faults = append(o.faults, fault{Kind: jobfault.Kind{Action: a, Role: role}, host: host})
	}
}

func journal(records ...record) change { return func(o *observation) { *o = newFlawless(records...) } }

// resumeWith adds a resume that changes nothing.
func resumeWith(status int) change {
	return func(o *observation) { o.resume = &attempt{status: status, tree: o.job.tree} }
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
	}
	admitted = exit(1, "/project/"+part+": lost"+advice)
)

func TestCheckStatus(t *testing.T) {
	unknown := exit(1, "not all of their names can be known"+advice)
	expect(t, "flawless", "")
	expect(t, "silent", silentLoss, fullDisk, lose(part))
	expect(t, "silent about a dead mount", silentLoss, suffer(jobfault.Kill, hosts.Mount, 0), lose(part))
	expect(t, "old link", silentLoss, revert(link))
	expect(t, "named", "", fullDisk, lose(part), admitted)
	expect(t, "another is named", unnamedLoss, fullDisk, lose(part), exit(1, part+"0: lost"+advice))
	expect(t, "no advice", noAdvice, fullDisk, lose(part), exit(1, part))
	expect(t, "name died with its mount", "", suffer(jobfault.Kill, hosts.Mount, 0), lose(part), unknown)
	expect(t, "false excuse", unnamedLoss, fullDisk, suffer(jobfault.Kill, hosts.Mount, 1), lose(part), unknown)
	expect(t, "cut", wrongData, fullDisk, alter(part, func(e *entry) { e.data = e.data[:9] }), admitted)
	expect(t, "misread", wrongData, journal(record{Op: opMisread}))
	expect(t, "never closed", "", journal(record{Op: opBegin, Path: "x"}), lose("x"))
	open := journal(record{Op: opBegin, Path: backgroundPath}, record{Op: opSynced, Path: backgroundPath, Size: 20})
	expect(t, "still open", cutShort, open)
	expect(t, "synced only", silentLoss, open, fullDisk, lose(backgroundPath))
	expect(t, "bare", bareWrite, func(o *observation) { o.bare = []string{part} })
}

func TestCheckRecovery(t *testing.T) {
	h1Dead, h2Dead := suffer(jobfault.PowerOff, hosts.Any, 0), suffer(jobfault.PowerOff, hosts.Any, 1)
	slow := func(o *observation) { o.stageOut = 40 * time.Second }
	expect(t, "always fails", notRecovered, suffer(jobfault.Kill, hosts.Agent, 0), exit(1, ""))
	expect(t, "task saw an error", notRecovered, journal(record{Op: opFailed}), suffer(jobfault.Unplug, hosts.Any, 0))
	expect(t, "lost with its host", "", h1Dead, lose(part), admitted)
	expect(t, "survivor", notSaved, h2Dead, lose(part), admitted)
	stranded := func(o *observation) { o.deadChunks = []byte(generate(part, 20)) }
	expect(t, "placed on the dead host", "", h2Dead, stranded, lose(part), admitted)
	expect(t, "terminated", notSaved, suffer(jobfault.Terminate, hosts.Coordinator, 0), lose(part), admitted)
	expect(t, "slow", tooSlow, h2Dead, slow)
	expect(t, "slow machine", "", h2Dead, slow, func(o *observation) { o.startup = 5 * time.Second })
	expect(t, "resume fails", resumeFailed, resumeWith(1))
	expect(t, "resume lies", silentLoss, fullDisk, lose(part), admitted, resumeWith(0))
	aside := func(o *observation) {
		o.job.tree["aside"] = o.job.tree[part]
		o.resume = &attempt{tree: o.job.tree, output: part}
	}
	final := func(o *observation) { o.resume.status, o.resume.output = 1, part+": saved as a.benchfs-incomplete-1" }
	expect(t, "left aside", silentLoss, fullDisk, aside, lose(part), admitted)
	expect(t, "beyond repair", "", fullDisk, aside, lose(part), admitted, final)
	expect(t, "given up without a copy", notSaved, fullDisk, lose(part), admitted, resumeWith(1), final)
	expect(t, "hung", hung, fullDisk, exit(statusHung, ""))
	expect(t, "process", leftBehind, func(o *observation) { o.job.leftovers = []string{"h1: daemon"} })
	expect(t, "data", leftBehind, func(o *observation) { o.job.kept = []string{"h1"} })
}

func TestCheckOrder(t *testing.T) {
	expect(t, "prefix", "", preempted, lose("out/b"), revert(link), lose(part))
	expect(t, "overtaken", outOfOrder, appearAt(part, 1))
	for _, name := range []string{movedShard, "out/a", "out/b"} {
		expect(t, "without "+name, tornCheckpoint, preempted, lose(name))
		expect(t, "late "+name, tornCheckpoint, fullDisk, appearAt(name, 99))
	}
}

func TestCheckSource(t *testing.T) {
	for _, name := range []string{sourceEdited, sourceDeleted, bothEdited, editedDir} {
		expect(t, name, sourceChanged, revert(name))
	}
	expect(t, "rewritten", sourceChanged, alter("input", func(e *entry) { e.ctime++ }))
	expect(t, "mode", sourceChanged, alter(resultDir, func(e *entry) { e.mode &^= fs.ModeSetgid }))
	expect(t, "silent conflict", sourceChanged, exit(0, ""))
	expect(t, "job's version dropped", silentLoss, fullDisk, lose("src/conflict"))
	expect(t, "group", notInherited, alter(part, func(e *entry) { e.gid = 1 }))
	expect(t, "ACL", notInherited, alter(part, func(e *entry) { e.hasACL = false }))
}

func TestPlansCoverAllFaults(t *testing.T) {
	var all faults
	const seeds = 3000
	recoverable := 0
	for seed := range uint64(seeds) {
		p := newPlan(seed)
		all = append(all, p.faults...)
		if !reflect.DeepEqual(p, newPlan(seed)) {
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
