package launch

import (
	"bytes"
	"fmt"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/mount/activity"
)

// task is a process that the job's command has left on a node.
type task struct {
	PID  int
	Name string
	// Wrote is the latest file that it, a child or its session has opened for writing, if any.
	Wrote string
	// Bystander is set if only the rest of its session has written, and not lately. An ssh-agent is one.
	Bystander bool

	owned bool // certainly a part of the job, so it ends with it
}

// readStat returns the zero value if the process does not exist.
func readStat(pid int) (stat procfs.ProcStat) {
	if p, err := procfs.NewProc(pid); err == nil {
		stat, _ = p.Stat()
	}
	return stat
}

// taskFinder recognizes a job's processes, wherever they are in the process tree. Most have the job's environment.
// Those that ssh has started are younger than the mount, and have used it or refer to it.
type taskFinder struct {
	entry   string // of the environment
	mount   mountState
	writers []activity.Writer
}

func (f taskFinder) list() (tasks []task) {
	all, _ := procfs.AllProcs() // without /proc, open files are still awaited
	var stats []procfs.ProcStat
	older := map[int]bool{0: true} // sessions that began before the job
	started := map[int]uint64{}
	for _, p := range all {
		if stat, err := p.Stat(); err == nil && stat.State != "Z" {
			older[stat.Session] = older[stat.Session] || stat.Starttime <= f.mount.Started
			stats = append(stats, stat)
			started[stat.PID] = stat.Starttime
		}
	}
	f.writers = clearReusedIDs(f.writers, started)
	for _, stat := range stats {
		if t, ok := f.inspect(stat, !older[stat.Session]); ok {
			tasks = append(tasks, t)
		}
	}
	return tasks
}

// tick is the unit of times in /proc.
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
			if time.Duration(started[*id])*tick > time.Duration(now.Nano())-w.Idle {
				*id = -1
			}
		}
	}
	return writers
}

// isOtherSlurmJob reports whether env is that of another job than this process's. sbatch passes on all other variables.
func isOtherSlurmJob(env []byte) bool {
	_, rest, found := strings.Cut("\x00"+string(env), "\x00SLURM_JOB_ID=")
	theirs, _, _ := strings.Cut(rest, "\x00")
	ours := os.Getenv("SLURM_JOB_ID")
	return found && ours != "" && theirs != ours
}

func (f taskFinder) inspect(stat procfs.ProcStat, inNewSession bool) (t task, ok bool) {
	dir := fmt.Sprint("/proc/", stat.PID)
	var file unix.Stat_t
	if unix.Stat(dir+"/environ", &file) != nil || int(file.Uid) != os.Geteuid() {
		return t, false
	}
	t = task{PID: stat.PID, Name: stat.Comm}
	t.Wrote, t.Bystander = f.findLastFile(stat, inNewSession)
	env, _ := os.ReadFile(dir + "/environ")
	if isOtherSlurmJob(env) {
		return t, t.Wrote != ""
	}
	t.owned = bytes.Contains(env, []byte(f.entry+"\x00"))
	if t.owned || stat.Starttime <= f.mount.Started || stat.TTY != 0 { // the user may have logged in
		return t, t.owned
	}
	t.owned = t.Wrote != ""
	if t.owned || !inNewSession || f.mount.Point == "" {
		return t, t.owned
	}
	line, _ := os.ReadFile(dir + "/cmdline")
	cwd, _ := os.Readlink(dir + "/cwd")
	return t, strings.Contains(string(line)+cwd+"/", f.mount.Point+"/")
}

// idleAfter is how long a session must have opened no file to count as idle.
const idleAfter = 10 * time.Second

// findLastFile returns task.Wrote and task.Bystander.
func (f taskFinder) findLastFile(stat procfs.ProcStat, inNewSession bool) (name string, bystander bool) {
	for _, w := range slices.Backward(f.writers) {
		if w.PID == stat.PID || w.Parent == stat.PID && w.Session == stat.Session { // unlike sshd
			return w.Path, false
		}
		if name == "" && w.Session == stat.Session && inNewSession {
			name = w.Path
			bystander = w.Idle > idleAfter
		}
	}
	return name, bystander
}

// kill ends the job's processes, including those that they start meanwhile.
func (f taskFinder) kill() {
	for range 20 {
		tasks := slices.DeleteFunc(f.list(), func(t task) bool { return !t.owned })
		if len(tasks) == 0 {
			return
		}
		for _, t := range tasks {
			_ = syscall.Kill(t.PID, syscall.SIGKILL) // it may have exited
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// processGroup is what is left of the group that the command has led, if it had no terminal. It includes processes
// that a [taskFinder] misses because they have overwritten their environment, as setproctitle does.
type processGroup struct {
	id      int // 0 if there is none
	members []procfs.ProcStat
}

func (g *processGroup) refresh() {
	g.members = nil
	if g.id == 0 || syscall.Kill(-g.id, 0) != nil {
		return
	}
	all, _ := procfs.AllProcs() // as in taskFinder.list
	for _, p := range all {
		if stat, err := p.Stat(); err == nil && stat.PGRP == g.id && stat.State != "Z" {
			g.members = append(g.members, stat)
		}
	}
}

func (g *processGroup) describe() (names []string) {
	for _, p := range g.members {
		names = append(names, fmt.Sprintf("%s (process %d)", p.Comm, p.PID))
	}
	return names
}

// kill ends the group, unless its ID may have been reused since the last refresh.
func (g *processGroup) kill() {
	if slices.ContainsFunc(g.members, func(p procfs.ProcStat) bool {
		now := readStat(p.PID)
		return now.Starttime == p.Starttime && now.PGRP == g.id
	}) {
		_ = syscall.Kill(-g.id, syscall.SIGKILL) // they may have exited
	}
}
