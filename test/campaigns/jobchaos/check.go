package jobchaos

import (
	"bytes"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/jobfault"
)

// violation is a kind of broken promise.
type violation string

const (
	silentLoss     violation = "status 0 without a result"
	unnamedLoss    violation = "missing result not named"
	noAdvice       violation = "no command to salvage"
	wrongData      violation = "wrong data"
	cutShort       violation = "unfinished file passes for complete"
	bareWrite      violation = "write under a vanished mount"
	ignoredDeath   violation = "dead mount did not fail the job"
	notRecovered   violation = "recoverable fault failed the job"
	notSaved       violation = "surviving result not saved"
	tooSlow        violation = "stage-out waited for a dead node"
	mixedStates    violation = "only part of the results published"
	tornCheckpoint violation = "checkpoint published without its shards"
	sourceChanged  violation = "changed what the job did not"
	notInherited   violation = "group or ACL not inherited"
	salvageFailed  violation = "salvage failed"
	leftBehind     violation = "process, mount or data left"
	hung           violation = "job did not end"
	disagreement   violation = "instances differ in their status"
	earlyExit      violation = "instance exited before the job's end"
	hiddenFailure  violation = "command's failure not in the status"
	notOnce        violation = "step not done exactly once"
)

// violations holds the details of each kind.
type violations map[violation][]string

type checker struct {
	observation
	found violations
}

func (c checker) report(v violation, format string, args ...any) {
	if text := fmt.Sprintf(format, args...); !slices.Contains(c.found[v], text) {
		c.found[v] = append(c.found[v], text)
	}
}

// check is a function of the observation alone.
func check(o observation) violations {
	c := checker{o, violations{}}
	for _, a := range []*attempt{&o.job, o.salvage} {
		if a != nil {
			c.checkData(*a)
			c.checkAtomicity(*a)
			c.checkCheckpoints(a.tree)
			c.checkSource(a.tree)
			c.checkCleanUp(*a)
			c.checkInstances(*a)
		}
	}
	if o.plan.form == perNode {
		c.checkCommands()
	}
	for _, name := range o.bare {
		c.report(bareWrite, "%s", name)
	}
	c.checkStatus()
	c.checkDeadMount()
	c.checkWriter()
	c.checkRecovery()
	c.checkSurvivors()
	c.checkSalvage()
	return c.found
}

// listMissing returns the promised results that are not at their destination.
func (o observation) listMissing(a attempt) []*result {
	return slices.DeleteFunc(slices.Clone(o.results), func(r *result) bool {
		_, found := a.tree.find(r)

		// In a conflict, a recovery or a salvage run leaves the name to the owner's version.
		mayBeLate := o.job.status != 0 || !o.isRecoverable()
		return found || !r.isPromised() || r.Path == bothEdited && mayBeLate && a.tree.hasConflictCopy(r.Path, r.data)
	})
}

// isVolatile reports whether r may have been only in a mount that died.
func (o observation) isVolatile(r *result) bool { return !r.synced && o.mayLoseMount(r.Host) }

func (o observation) mayLoseMount(host int) bool {
	// With a dead host the job has a short outage timeout, after which a node gives up.
	gaveUp := o.plan.faults.hasAction(jobfault.PowerOff) &&
		o.faults.has(func(f fault) bool { return f.duration > shortOutage })
	return o.faults.kill(host, hosts.Mount) || o.faults.kill(host, hosts.Agent) || gaveUp
}

// isUnreachable reports whether stage-out may have taken a host for dead.
func (o observation) isUnreachable(host int) bool {
	return o.faults.has(func(f fault) bool { return f.host == host && f.duration > shortOutage })
}

// mayLoseChanges reports whether a mount may have been unable to flush, which no salvage run can repair.
func (o observation) mayLoseChanges() bool {
	for host := range numNodes {
		if o.mayLoseMount(host) || o.isUnreachable(host) {
			return true
		}
	}
	return o.faults.hasAction(jobfault.FillScratch)
}

// mayLoseData reports whether a dead host may have had the only current replica of something.
func (o observation) mayLoseData() bool {
	return o.faults.hasAction(jobfault.PowerOff) && (o.plan.replicas == 1 || o.faults.disturbSeveralNodes())
}

// isRecoverable reports whether the job must not notice its faults.
func (o observation) isRecoverable() bool {
	return o.plan.faults.all(fault.isRecoverable) && o.faults.all(fault.isRecoverable)
}

// names reports whether the output has r's path, and not only as the start of another.
func (a attempt) names(r *result) bool {
	return slices.ContainsFunc([]string{r.Path, r.moved}, func(name string) bool {
		return name != "" && regexp.MustCompile(regexp.QuoteMeta(name)+`/?([:;,'"\s]|$)`).MatchString(a.output)
	})
}

// hasSurvivor reports whether r is under its own path in a directory of survivors. A job that has exited must have
// named that directory.
func (a attempt) hasSurvivor(r *result) bool {
	for dir, survivors := range a.tree.listSurvivors() {
		_, found := survivors.find(r)
		if found && (a.status < 0 || strings.Contains(a.output, dir)) {
			return true
		}
	}
	return false
}

var unpublishedPattern = regexp.MustCompile(`left as it was|nothing was published`)

// accountsFor reports whether the output tells where the unpublished result r is, or that it is missing. A job that
// could not even save survivors may say so of all results at once.
func (a attempt) accountsFor(r *result) bool {
	return a.names(r) || a.hasSurvivor(r) ||
		len(a.tree.listSurvivors()) == 0 && unpublishedPattern.MatchString(a.output)
}

// precautionPattern matches the advice that a job prints before it knows whether stage-out will finish.
var precautionPattern = regexp.MustCompile(`If stage-out .*To salvage it:`)

// isFinal reports whether the job has failed without offering a salvage run.
func (a attempt) isFinal() bool {
	return a.status > 0 && !salvagePattern.MatchString(precautionPattern.ReplaceAllString(a.output, ""))
}

var unknownNamesPattern = regexp.MustCompile(`names can(not)? be known|cannot be (listed|named|known)|names .*unknown`)

// checkStatus checks that a job which has exited admits to all that is missing.
func (c checker) checkStatus() {
	a := c.job
	if a.status == statusKilled && a.removed { // a node has taken over, and seen no use in a salvage run
		for _, r := range c.listMissing(a) {
			if !c.isBeyondSalvage(a, r) {
				c.report(notSaved, "%s, and the nodes have removed their data", r.Path)
			}
		}
	}
	if a.status < 0 {
		return
	}
	// The coordinator cannot list the files without a quorum, while it is cut off, or after the user has stopped it.
	blind := c.faults.disturbSeveralNodes() || c.faults.hasAction(jobfault.Interrupt) ||
		c.faults.has(func(f fault) bool {
			return f.Action == jobfault.Unplug && f.host == c.plan.launcher
		})
	for _, r := range c.listMissing(a) {
		unreachable := !r.synced && c.isUnreachable(r.Host)

		// If only the mount or only its agent has died, the other has the names.
		nameless := c.isVolatile(r) && (len(c.faults) > 1 || !c.faults[0].endsMount())
		excused := (blind || unreachable || nameless) && unknownNamesPattern.MatchString(a.output)
		if a.status == 0 {
			c.report(silentLoss, "%s", r.Path)
		} else if !a.accountsFor(r) && !excused {
			c.report(unnamedLoss, "%s", r.Path)
		}
		if a.isFinal() && !c.isBeyondSalvage(a, r) {
			c.report(noAdvice, "status %d", a.status)
		}
	}
	if r := c.byPath[bothEdited]; r != nil && r.done > 0 && a.status == 0 && !a.names(r) {
		c.report(sourceChanged, "no message about the conflict in %s", r.Path)
	}
}

// isBeyondSalvage reports whether no further attempt could do more for the missing result r.
func (c checker) isBeyondSalvage(a attempt, r *result) bool {
	return c.isVolatile(r) || c.mayLoseChanges() && a.hasSurvivor(r)
}

// checkDeadMount checks that a job whose mount has died fails, says why, and publishes nothing.
func (c checker) checkDeadMount() {
	f, found := c.faults.findDeadMount()
	if !found {
		return
	}
	if c.job.status == 0 {
		c.report(ignoredDeath, "status 0")
	}

	// Other faults can keep the news from the coordinator.
	if !c.faults.all(fault.isHandled) {
		return
	}
	if c.started && !strings.Contains(c.job.output, c.plan.nameNode(f.host)+": its mount has died") {
		c.report(ignoredDeath, "no message about %s", hostName(f.host))
	}
	for _, a := range []*attempt{&c.job, c.salvage} {
		if a == nil {
			continue
		}
		for _, r := range c.results {
			if _, published := a.tree.find(r); published && r.isPromised() {
				c.report(ignoredDeath, "%s was published", r.Path)
			}
		}
	}
}

// checkWriter checks that a background writer's file is not taken for complete while it is open.
func (c checker) checkWriter() {
	r := c.byPath[backgroundPath]
	// The death of a process closes its files.
	if r == nil || !r.synced || r.done > 0 || c.job.status < 0 || !c.faults.all(fault.isRecoverable) {
		return
	}
	if c.job.status == 0 || !c.job.names(r) {
		c.report(cutShort, "%s: status %d, named %t", r.Path, c.job.status, c.job.names(r))
	}
}

// checkData checks that a file under its final name is whole, whatever the status.
func (c checker) checkData(a attempt) {
	for _, r := range c.listMissing(a) {
		for _, name := range []string{r.Path, r.moved} {
			if e, found := a.tree[name]; found && e != c.before[name] && e.data != editedData(name) {
				c.report(wrongData, "%s has %d bytes that differ from the %d written", name, len(e.data), r.Size)
			}
			for dir, survivors := range a.tree.listSurvivors() {
				if e, found := survivors[name]; found && name != "" && !e.holds(r) && !a.names(r) && a.status >= 0 {
					c.report(cutShort, "%s/%s differs from what was written, and is not named", dir, name)
				}
			}
		}
	}
	for _, r := range c.results {
		e, found := a.tree.find(r)
		inherits := e.mode.IsRegular() && strings.HasPrefix(r.Path, resultDir+"/")
		if found && inherits && (e.gid != resultGID || !e.hasACL) {
			c.report(notInherited, "%s has group %d, ACL %t", r.Path, e.gid, e.hasACL)
		}
	}
}

// checkRecovery keeps a program that always fails from passing.
func (c checker) checkRecovery() {
	for _, e := range c.errors {
		if e.Op == opMisread {
			c.report(wrongData, "%s read %s", hostName(e.Host), e.Path)
		} else if c.isRecoverable() && (e.Path != backgroundPath || c.plan.writer != endlessWriter) {
			c.report(notRecovered, "%s: %s", hostName(e.Host), e.Error)
		}
	}
	if c.isRecoverable() && (!c.edited || c.job.status != 0 && c.plan.writer != endlessWriter) {
		c.report(notRecovered, "status %d, command ran: %t", c.job.status, c.edited)
	}
}

// killWait is the time that Slurm leaves a job after its limit.
const killWait = 30 * time.Second

// checkSurvivors checks that the first stage-out saves what it can.
func (c checker) checkSurvivors() {
	oneDead := len(c.faults) == 1 && c.faults[0].Action == jobfault.PowerOff
	intact := c.faults.all(func(f fault) bool {
		return f.isRecoverable() && f.duration <= shortOutage || f.endsTasks() || f.Is(jobfault.Kill, hosts.Mount) ||
			f.endsMount() && c.faults.all(fault.isHandled) ||
			(len(c.faults) == 1 || c.plan.isOtherInstance(f)) && f.Is(jobfault.Kill, hosts.Coordinator)
	})
	if !oneDead && !intact && !c.isRecoverable() {
		return
	}
	for _, r := range c.listMissing(c.job) {
		// A new small file is stored on the host that writes it, unless a busy machine makes that seem down.
		_, stagedIn := c.before[r.Path]
		stranded := bytes.Contains(c.deadChunks, []byte(r.data[:min(r.Size, 16)]))
		lost := c.mayLoseData() && (r.Host == c.faults[0].host || r.Size > smallBytes || stagedIn || stranded)
		if !lost && !c.isVolatile(r) && (!c.job.hasSurvivor(r) || !c.mayLoseChanges()) {
			c.report(notSaved, "%s", r.Path)
		}
	}
	// An idle machine starts a job within a second.
	limit := killWait + 5*max(0, c.startup-time.Second)

	// Rank 0 cannot see that the command of a dead host has ended. It must wait for that as long as it was told to,
	// before stage-out can begin.
	if oneDead && c.plan.form == perNode && c.faults[0].phase < phaseStageOut {
		limit += deadHostTimeout
	}
	if oneDead && c.started && c.job.status != statusKilled && c.stageOut > limit {
		c.report(tooSlow, "%v, limit %v", c.stageOut, limit)
	}
}

// checkAtomicity checks that either all results were published or none. A host that was taken for dead may have
// produced more afterwards.
func (c checker) checkAtomicity(a attempt) {
	for _, missing := range c.listMissing(a) {
		for _, r := range c.results {
			_, published := a.tree.find(r)
			mayBeLater := c.isUnreachable(missing.Host) && (missing.done == 0 || missing.done > r.begun)
			if published && r.isPromised() && !mayBeLater {
				c.report(mixedStates, "%s without %s", r.Path, missing.Path)
				break
			}
		}
	}
}

// checkCheckpoints checks that no checkpoint looks complete without being so. There is no exemption.
func (c checker) checkCheckpoints(t tree) {
	for _, r := range c.results {
		marker, published := t[r.Path]
		if !published || r.Target != "" && marker.data != r.Target {
			continue
		}
		for _, name := range r.Shards {
			shard := c.byPath[name]
			if r.From != "" {
				name = shard.moved
			}
			if e, found := t[name]; !found || !e.holds(shard) {
				c.report(tornCheckpoint, "%s lacks %s", r.Path, name)
			}
		}
	}
}

// checkSource checks the entries that existed before the job.
func (c checker) checkSource(t tree) {
	for name, old := range c.before {
		now, found := t[name]
		intact := found && now.mode == old.mode && now.gid == old.gid
		switch edited := slices.Contains([]string{sourceEdited, bothEdited, sourceDeleted, editedDir}, name); {
		case edited && c.started && !c.edited: // the command died in between
			continue
		case name == sourceDeleted && c.edited:
			intact = !found
		case name == editedDir && c.edited:
			intact = now.mode == editedMode
		case edited && c.edited:
			intact = now.data == editedData(name) || name == bothEdited && t.hasConflictCopy(name, editedData(name))
		case !old.mode.IsDir() && c.byPath[name] == nil:
			intact = now == old
		}
		if !intact {
			c.report(sourceChanged, "%s", name)
		}
	}
}

func (c checker) checkCleanUp(a attempt) {
	if a.status == statusHung {
		c.report(hung, "after %v", jobTimeout)
		return
	}
	for _, left := range a.leftovers {
		c.report(leftBehind, "%s", left)
	}
	if _, found := a.tree[workDir]; found && c.job.status == 0 && c.isRecoverable() {
		c.report(leftBehind, "%s at the destination", workDir)
	}
	for _, node := range a.kept {
		if (a.status == 0 || a.isFinal() && c.started) && !strings.Contains(a.output, node+": cannot remove") {
			c.report(leftBehind, "%s has kept its data without a message", node)
		}
	}
}

// checkSalvage checks that a salvage run delivers all that still exists, and admits to the rest.
func (c checker) checkSalvage() {
	a := c.salvage
	if a == nil {
		return
	}
	if a.status != 0 && !c.mayLoseData() && (!a.isFinal() || !c.mayLoseChanges()) {
		c.report(salvageFailed, "status %d", a.status)
	}
	for _, r := range c.listMissing(*a) {
		switch {
		case a.status == 0:
			c.report(silentLoss, "%s, after the salvage run", r.Path)
		case c.isVolatile(r):
		case a.isFinal() && !c.isBeyondSalvage(*a, r):
			c.report(notSaved, "%s, after the salvage run", r.Path)
		case !a.accountsFor(r) && !c.faults.disturbSeveralNodes():
			c.report(unnamedLoss, "%s, after the salvage run", r.Path)
		}
	}
}
