package agent

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/mount/activity"
)

// taskFinder recognizes a job's processes, wherever they are in the process tree. Most have the job's environment, or
// are below the command's reaper. Those that ssh has started are neither, but they are younger than the mount, and have
// used the mount or refer to it.
type taskFinder struct {
	entry   string // NAME=VALUE of a variable that only this job's processes have
	mount   control.MountState
	writers []activity.Writer
}

func (f taskFinder) list() (tasks []control.Task) {
	all, _ := procfs.AllProcs() // without /proc, open files are still awaited
	var stats []procfs.ProcStat
	older := map[int]bool{0: true} // sessions that began before the job; 0 is one that is not visible
	started := map[int]uint64{}
	children := map[int][]int{}

	// A session is older than the job if any of its processes is, so all must be seen before the first is
	// classified. Zombies are left out: they write nothing, and no signal ends them.
	for _, p := range all {
		if stat, err := p.Stat(); err == nil && stat.State != "Z" {
			older[stat.Session] = older[stat.Session] || stat.Starttime <= f.mount.Started
			stats = append(stats, stat)
			started[stat.PID] = stat.Starttime
			children[stat.PPID] = append(children[stat.PPID], stat.PID)
		}
	}
	f.writers = clearReusedIDs(f.writers, started)

	belowReaper := map[int]bool{}
	for parent := range children {
		if f.isOwnReaper(parent) {
			markDescendants(belowReaper, children, parent)
		}
	}
	for _, stat := range stats {
		if t, ok := f.inspect(stat, !older[stat.Session], belowReaper[stat.PID]); ok {
			tasks = append(tasks, t)
		}
	}
	return tasks
}

// markDescendants adds the descendants of root to found.
func markDescendants(found map[int]bool, children map[int][]int, root int) {
	for _, child := range children[root] {
		// The listing of /proc is not atomic, so a reused ID could make a process seem its own descendant.
		if !found[child] {
			found[child] = true
			markDescendants(found, children, child)
		}
	}
}

// isOwnReaper reports whether a process is the reaper of one of this job's commands.
func (f taskFinder) isOwnReaper(pid int) bool {
	dir := fmt.Sprint("/proc/", pid)
	if !isOwnProcess(dir) {
		return false
	}
	line, _ := os.ReadFile(dir + "/cmdline")
	if !isReaper(line) {
		return false
	}
	env, _ := os.ReadFile(dir + "/environ")
	return f.isJobEnvironment(env)
}

// isOwnProcess reports whether the process with this directory in /proc is the user's. The environ file of a process
// that is not dumpable, such as a setuid program, belongs to root, so such a process counts as root's.
func isOwnProcess(dir string) bool {
	var file unix.Stat_t
	return unix.Stat(dir+"/environ", &file) == nil && int(file.Uid) == os.Geteuid()
}

// isJobEnvironment reports whether the contents of /proc/PID/environ have been inherited from the job's command. The
// entry holds the path of the secret, which is unique to this run.
func (f taskFinder) isJobEnvironment(env []byte) bool {
	return bytes.Contains(env, []byte(f.entry+"\x00"))
}

// isReaper reports whether the contents of /proc/PID/cmdline are those of a reaper.
func isReaper(line []byte) bool {
	return process.IsReaper(strings.Split(strings.TrimSuffix(string(line), "\x00"), "\x00"))
}

// tick is the unit of times in /proc: Linux's USER_HZ is 100.
const tick = 10 * time.Millisecond

// clearReusedIDs returns writers without the IDs that now belong to other processes, given their start times by ID.
// A writer may have exited days ago.
func clearReusedIDs(writers []activity.Writer, started map[int]uint64) []activity.Writer {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_BOOTTIME, &now) // the arguments are valid
	writers = slices.Clone(writers)
	for i := range writers {
		w := &writers[i]
		for _, id := range []*int{&w.PID, &w.Parent, &w.Session} {
			// A process that has started after the write cannot be the writer, and must not be killed in its place.
			startedAt := time.Duration(started[*id]) * tick
			wroteAt := time.Duration(now.Nano()) - w.Idle
			if startedAt > wroteAt {
				*id = -1
			}
		}
	}
	return writers
}

// isOtherSlurmJob reports whether env belongs to another Slurm job than this process does. Only the job ID tells,
// since sbatch passes all other variables on to a job that is submitted from inside this one.
func isOtherSlurmJob(env []byte) bool {
	_, rest, found := strings.Cut("\x00"+string(env), "\x00SLURM_JOB_ID=")
	theirs, _, _ := strings.Cut(rest, "\x00")
	ours := os.Getenv("SLURM_JOB_ID")
	return found && ours != "" && theirs != ours
}

// inspect reports whether stage-out should wait for a process. Missing a task can lose its output, but killing
// another of the user's processes is worse. So weak evidence suffices for waiting, and only strong evidence sets
// t.owned.
func (f taskFinder) inspect(stat procfs.ProcStat, inNewSession, isBelowReaper bool) (t control.Task, ok bool) {
	dir := fmt.Sprint("/proc/", stat.PID)

	// Skip the processes of other users, even if root runs the job and could kill them.
	if !isOwnProcess(dir) {
		return t, false
	}

	// The command's parent would pass for a shell that writes through its children.
	line, _ := os.ReadFile(dir + "/cmdline")
	if isReaper(line) {
		return t, false
	}

	t = control.Task{PID: stat.PID, Name: stat.Comm}
	t.Wrote, t.Passive = f.findLastFile(stat, inNewSession)

	// If the process has exited or its environment is unreadable, the other evidence decides.
	env, _ := os.ReadFile(dir + "/environ")

	// A job that was submitted from inside this one has inherited its environment, and may share the node. It is
	// never killed, and matters only if it writes to this mount.
	if isOtherSlurmJob(env) {
		return t, t.Wrote != ""
	}

	// The environment alone would miss a program that has cleared it, as 'env -i' does, or has overwritten it with a
	// process title. The reaper alone would miss the tasks that srun has started for the command.
	//
	// Of the other processes, one that is older than the mount cannot be a task, and one with a terminal is the user,
	// who has logged in to look.
	t.IsDescendant = isBelowReaper || f.isJobEnvironment(env)
	t.Owned = t.IsDescendant
	if t.Owned || stat.Starttime <= f.mount.Started || stat.TTY != 0 {
		return t, t.Owned
	}

	// ssh passes on no environment. A task that it has started shows itself by writing to the mount. In a session
	// that began during the job, one writer makes all processes the job's, so passive processes are killed too, by
	// design. Being a passive process only keeps a process from failing the job.
	t.Owned = t.Wrote != ""

	// The guess below is not made for a session that is older than the job, whose processes are the user's other
	// work. Nor is it made without a mount, when the empty path would match every process.
	if t.Owned || !inNewSession || f.mount.Point == "" {
		return t, t.Owned
	}

	// It may also have yet to write. A new session that refers to the mount is probably the job's, and is waited
	// for.
	cwd, _ := os.Readlink(dir + "/cwd")

	// The slashes make the mount point itself match as a working directory, but not a sibling with a longer name.
	return t, strings.Contains(string(line)+cwd+"/", f.mount.Point+"/")
}

// idleAfter is how long a session must have opened no file to count as idle. It is below the default of --linger, so
// that a session whose writers have ended is idle when that wait is over.
const idleAfter = 10 * time.Second

// findLastFile returns task.Wrote and task.Passive.
func (f taskFinder) findLastFile(stat procfs.ProcStat, inNewSession bool) (name string, passive bool) {
	for _, w := range slices.Backward(f.writers) {
		// A shell writes through children that come and go, so their parent counts as a writer. A parent in another
		// session, such as sshd, has merely started one.
		if w.PID == stat.PID || w.Parent == stat.PID && w.Session == stat.Session {
			return w.Path, false
		}

		// A session that is older than the job, such as that of the user's shell, also has unrelated processes.
		if name == "" && w.Session == stat.Session && inNewSession {
			name = w.Path
			passive = w.Idle > idleAfter
		}
	}
	return name, passive
}

// kill ends the job's processes, including those that they start meanwhile.
func (f taskFinder) kill() {
	// A process can fork between the listing and the signal, so this repeats until none is left. The bound is
	// arbitrary, and keeps a process that hangs in the kernel from blocking the cleanup.
	const maxRounds = 20
	for range maxRounds {
		tasks := slices.DeleteFunc(f.list(), func(t control.Task) bool { return !t.Owned })
		if len(tasks) == 0 {
			return
		}
		for _, t := range tasks {
			_ = syscall.Kill(t.PID, syscall.SIGKILL) // it may have exited
		}
		time.Sleep(process.ExitPollInterval)
	}
}

// markOOMVictims makes the OOM killer prefer the tasks that srun or ssh starts on this node. Unlike the command's
// descendants, they have not inherited that. It returns when ctx ends.
func (m *mount) markOOMVictims(ctx context.Context) {
	// Each search reads all of /proc, which takes CPU time from the tasks. Most of them start early.
	intervals := backoff.Exponential{Min: control.PingInterval, Max: 30 * time.Second}
	for intervals.Wait(ctx) {
		for _, t := range m.newTaskFinder().list() {
			if t.Owned {
				process.MarkAsOOMVictim(t.PID)
			}
		}
	}
}
