package process

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"
)

// The parent of a job's command is a process of its own, the reaper. It is a subreaper in the sense of prctl(2): the
// kernel gives it each descendant whose parent has exited. So whatever the command starts stays below the reaper, even
// after a change of its session, its environment or its title. 'benchfs run' cannot have that role, since it would also
// inherit the orphans of agents and of ssh.
//
// The two share a socket. 'benchfs run' sends a startOrder and then signal numbers, and the reaper sends an exitReport.
// The reaper exits when it has no descendants left, or when the socket is closed after the command has exited.

// reaperArgument is the reaper's first argument. The second is the number of its socket.
const reaperArgument = "reaper"

// startOrder describes the command. Its lists are separated by NUL, and are bytes because JSON strings must be UTF-8.
type startOrder struct{ Path, Args, Env []byte }

// exitReport is the end of the command.
type exitReport struct {
	Code       int
	Error      string // why it could not be started
	WasStopped bool   // a stop signal had reached the reaper, and so probably the command too
}

// IsReaper reports whether a process with these arguments is a reaper.
func IsReaper(args []string) bool { return len(args) == 3 && args[1] == reaperArgument }

// reaper is the state of [RunReaper].
type reaper struct {
	command     int // its process ID, and that of its group if it has one
	hasOwnGroup bool
	hasExited   bool
	isKilling   bool // 'benchfs run' has ordered SIGKILL
	wasStopped  bool // see exitReport

	stopSignal syscall.Signal     // the first that 'benchfs run' has sent, or 0
	running    map[processID]bool // the descendants that existed when stopSignal arrived
	signaled   map[processID]bool // those that have had a stop signal from us
}

// processID identifies a process. The start time keeps it unique when the kernel reuses a PID.
type processID struct {
	pid   int
	start uint64
}

func idOf(p procfs.ProcStat) processID { return processID{p.PID, p.Starttime} }

// RunReaper is the main function of a process whose arguments satisfy [IsReaper].
func RunReaper(args []string) error {
	// The handlers come before the child, so that no exit is missed. One pending notice covers any number of exits.
	own := make(chan os.Signal, SignalBuffer)
	CatchSignals(own)
	exits := make(chan os.Signal, 1)
	signal.Notify(exits, syscall.SIGCHLD)
	if err := unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0); err != nil {
		return os.NewSyscallError("prctl", err)
	}

	fd, err := strconv.Atoi(args[2])
	if err != nil {
		return err
	}
	unix.CloseOnExec(fd)
	socket := os.NewFile(uintptr(fd), "socket")
	in := json.NewDecoder(socket)
	out := json.NewEncoder(socket)
	var order startOrder
	if err := in.Decode(&order); err != nil {
		return fmt.Errorf("read the command: %w", err)
	}

	r := &reaper{running: map[processID]bool{}, signaled: map[processID]bool{}}
	if err := r.start(order); errors.Is(err, fs.ErrNotExist) {
		return out.Encode(exitReport{Code: ExitNotFound, Error: err.Error()})
	} else if err != nil {
		return out.Encode(exitReport{Code: ExitNotExecutable, Error: err.Error()})
	}

	orders := make(chan syscall.Signal)
	go readSignals(in, orders)

	// Only this loop reaps, so the ID of a child cannot have been reused when it is signaled.
	for {
		// A process can fork between the listing and its SIGKILL, so killing is repeated until none is left.
		var again <-chan time.Time
		if r.isKilling {
			r.signalDescendants(syscall.SIGKILL, func(procfs.ProcStat) bool { return true })
			again = time.After(ExitPollInterval)
		}

		select {
		case s, isOpen := <-orders:
			switch {
			case isOpen:
				r.forward(s)
			case r.hasExited:
				// 'benchfs run' has released what the command has left, or has died and left that to the agents.
				return nil
			default:
				// 'benchfs run' has been killed. The command must end, so that an agent can stage out.
				orders = nil
				if r.stopSignal == 0 {
					r.forward(syscall.SIGTERM)
				}
			}
		case s := <-own:
			r.relay(s.(syscall.Signal))
		case <-again:
		case <-exits:
			codes, hasChildren := ReapChildren()

			// select may have chosen the command's exit before the signal that has caused it.
			for len(own) > 0 {
				r.relay((<-own).(syscall.Signal))
			}
			if code, ok := codes[r.command]; ok && !r.hasExited {
				r.hasExited = true
				report := exitReport{Code: code, WasStopped: r.wasStopped}
				_ = out.Encode(report) // if 'benchfs run' has died, the orders end too
			}
			if !hasChildren {
				return nil
			}
			r.stopOrphans()
		}
	}
}

// readSignals passes on the signals from 'benchfs run', and closes to at the end of the socket.
func readSignals(in *json.Decoder, to chan<- syscall.Signal) {
	defer close(to)
	for s := syscall.Signal(0); in.Decode(&s) == nil; {
		to <- s
	}
}

func (r *reaper) start(order startOrder) error {
	// Pdeathsig ends the command if this process is killed. The kernel sends it when the parent thread exits, so that
	// thread must stay this goroutine's.
	runtime.LockOSThread()

	// With a terminal, the command must stay in our process group to read from it. Otherwise it gets a group of its
	// own, so that a signal for ours does not reach it twice.
	hasTerminal, _ := InspectTerminal()
	r.hasOwnGroup = !hasTerminal
	cmd := &exec.Cmd{
		Path: string(order.Path), Args: strings.Split(string(order.Args), "\x00"),
		Env: strings.Split(string(order.Env), "\x00"), Stdin: os.Stdin, Stdout: os.Stdout, Stderr: os.Stderr,
		SysProcAttr: &syscall.SysProcAttr{Setpgid: r.hasOwnGroup, Pdeathsig: syscall.SIGTERM},
	}
	if err := startAsOOMVictim(cmd); err != nil {
		return err
	}
	r.command = cmd.Process.Pid
	return nil
}

// forward handles a signal that 'benchfs run' has received in place of the command. The command's children do not get
// it: a SIGUSR1 that asks a trainer for a checkpoint would kill its data loaders.
func (r *reaper) forward(s syscall.Signal) {
	r.isKilling = r.isKilling || s == syscall.SIGKILL
	if IsStopSignal(s) && r.stopSignal == 0 {
		r.stopSignal = s
		for _, p := range listDescendants(os.Getpid()) {
			r.running[idOf(p)] = true
		}
	}
	if !r.hasExited {
		_ = syscall.Kill(r.command, s) // a child exists until it is reaped
	}
	r.stopOrphans()
}

// relay handles a signal that has reached this process, most likely through the process group of 'benchfs run'.
// Without BenchFS, the command's children would have been in that group. The command itself gets it through forward.
func (r *reaper) relay(s syscall.Signal) {
	// With a terminal, a SIGINT is probably from Ctrl-C, which does not stop the job.
	stopsJob := IsStopSignal(s) && (r.hasOwnGroup || !IsKeyboardSignal(s))
	r.wasStopped = r.wasStopped || stopsJob

	// With a terminal, the children are in that group and have the signal already. stopOrphans must not repeat it.
	if !r.hasOwnGroup {
		for _, p := range listDescendants(os.Getpid()) {
			if stopsJob && p.PGRP == syscall.Getpgrp() {
				r.signaled[idOf(p)] = true
			}
		}
		return
	}

	// A child may have had the stop signal from stopOrphans, and a second one could interrupt its last save.
	r.signalDescendants(s, func(p procfs.ProcStat) bool {
		return p.PGRP == r.command && p.PID != r.command && (!IsStopSignal(s) || !r.signaled[idOf(p)])
	})
}

// stopOrphans passes the stop signal on to the processes that a stopped command has left. A shell dies of SIGTERM at
// once, and the program that it was waiting for would otherwise be killed without notice. A process that has started
// since the signal may be the one that saves the results, and is left alone.
func (r *reaper) stopOrphans() {
	if !r.hasExited || r.stopSignal == 0 {
		return
	}
	r.signalDescendants(r.stopSignal, func(p procfs.ProcStat) bool {
		return p.PPID == os.Getpid() && r.running[idOf(p)] && !r.signaled[idOf(p)]
	})
}

func (r *reaper) signalDescendants(s syscall.Signal, matches func(procfs.ProcStat) bool) {
	for _, p := range listDescendants(os.Getpid()) {
		if !matches(p) {
			continue
		}
		_ = syscall.Kill(p.PID, s) // it may have exited
		if IsStopSignal(s) {
			r.signaled[idOf(p)] = true
		}
	}
}

// ReapChildren returns the exit status of each child that has ended, by its ID, and whether any child is left. It does
// not wait. No other goroutine of the process may be waiting for a child.
func ReapChildren() (codes map[int]int, hasChildren bool) {
	codes = map[int]int{}
	for {
		var status syscall.WaitStatus
		pid, err := syscall.Wait4(-1, &status, syscall.WNOHANG, nil)
		if pid <= 0 {
			return codes, err != syscall.ECHILD
		}
		codes[pid] = decodeStatus(status)
	}
}

// listDescendants returns the live processes below root, parents first. It returns nil without a usable /proc.
func listDescendants(root int) (found []procfs.ProcStat) {
	// After 'unshare --pid' alone, /proc shows the IDs of another namespace.
	if self, err := procfs.Self(); err != nil || self.PID != os.Getpid() {
		return nil
	}
	all, _ := procfs.AllProcs() // /proc was just read
	children := map[int][]procfs.ProcStat{}
	for _, p := range all {
		// A process looks like a zombie as soon as its first thread has exited.
		if stat, err := p.Stat(); err == nil && (stat.State != "Z" || stat.NumThreads > 1) {
			children[stat.PPID] = append(children[stat.PPID], stat)
		}
	}

	// The listing is not atomic, so a reused PID could make root seem its own descendant, and this loop endless.
	found = children[root]
	delete(children, root)
	for i := 0; i < len(found); i++ {
		found = append(found, children[found[i].PID]...)
	}
	return found
}
