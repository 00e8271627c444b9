package main

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/signal"
	"slices"
	"syscall"

	"github.com/prometheus/procfs"

	"github.com/benchfs/benchfs/internal/job/launch/process"
)

// runAsInit does the duties of a container's process 1. It runs this command line again as a child, forwards signals,
// reaps orphans, and returns the child's exit status.
//
// The command cannot do that itself. Waiting for any child would take the status of those that it waits for by ID. And
// the kernel kills all processes when this one exits, so no agent could save the results of a killed 'benchfs run'.
func runAsInit() (int, error) {
	// The handlers come before the child, so that no signal is missed. Exits have a channel of their own, since a
	// burst of them would crowd out a SIGTERM. One pending notice covers any number of them.
	signals := make(chan os.Signal, process.SignalBuffer)
	process.CatchSignals(signals)
	exits := make(chan os.Signal, 1)
	signal.Notify(exits, syscall.SIGCHLD)

	self, err := os.Executable()
	if err != nil {
		return 1, err
	}
	command, err := syscall.ForkExec(self, os.Args, &syscall.ProcAttr{Env: os.Environ(), Files: []uintptr{0, 1, 2}})
	if err != nil {
		return 1, fmt.Errorf("start %s: %w", self, err)
	}

	// Only this loop reaps, so an ID in awaited cannot have been reused when it is signaled.
	awaited := []int{command}
	code := -1
	hasTerminal, _ := process.InspectTerminal()
	for len(awaited) > 0 {
		select {
		case s := <-signals:
			// A terminal sends these to the child too, and a second Ctrl-C would abort its stage-out.
			if hasTerminal && process.IsKeyboardSignal(s) {
				continue
			}
			for _, pid := range awaited {
				_ = syscall.Kill(pid, s.(syscall.Signal)) // a child exists until it is reaped
			}
		case <-exits:
			codes, _ := process.ReapChildren()
			if c, ok := codes[command]; ok && code < 0 {
				code = c
			}

			// The command may leave an agent that is staging out, or continue in the background. What a job has left
			// is not awaited, since it may never end.
			if code >= 0 {
				awaited = listSuccessors(self)
			}
		}
	}
	return code, nil
}

// listSuccessors returns the children of process 1 that continue the command's work, or may have until a moment ago.
func listSuccessors(program string) (pids []int) {
	// After 'unshare --pid' alone, /proc shows another namespace, whose process 1 is not this one.
	if self, err := procfs.Self(); err != nil || self.PID != 1 {
		return nil
	}
	all, _ := procfs.AllProcs() // /proc was just read
	for _, p := range all {
		if stat, err := p.Stat(); err != nil || stat.PPID != 1 {
			continue
		}

		// A process that is exiting has no program. It may have started an agent that has yet to become our child,
		// so it counts until its SIGCHLD brings the next listing.
		path, err := os.Readlink(fmt.Sprintf("/proc/%d/exe", p.PID))
		if path == program && isSuccessor(p) || errors.Is(err, fs.ErrNotExist) {
			pids = append(pids, p.PID)
		}
	}
	return pids
}

// isSuccessor tells the processes of this program that the command has started from those that its job has.
func isSuccessor(p procfs.Proc) bool {
	// There are no arguments during an exit.
	args, _ := p.CmdLine()
	return len(args) < 2 || args[1] == "agent" || slices.Equal(args[1:], os.Args[1:])
}
