package localcluster

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/procfs"

	"github.com/benchfs/benchfs/internal/base/supervised"
)

// Child is a process that this one has started or adopted. A supervised one runs until its standard input is closed,
// which also happens if its parent is killed.
type Child struct {
	Process *os.Process
	Stdin   io.WriteCloser // nil if the process was given another input
	exited  chan struct{}
	err     error // valid once exited is closed
}

// StartChild starts cmd in a new session, where signals from the terminal do not reach it.
func StartChild(cmd *exec.Cmd) (_ *Child, err error) {
	c := &Child{exited: make(chan struct{})}
	if cmd.Stdin == nil {
		c.Stdin, err = cmd.StdinPipe()
		if err != nil {
			return nil, err
		}
	}
	cmd.Dir = cmp.Or(cmd.Dir, "/")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	if err := cmd.Start(); err != nil {
		return nil, err
	}
	c.Process = cmd.Process
	go func() {
		c.err = cmd.Wait()
		close(c.exited)
	}()
	return c, nil
}

// ErrStatusUnknown is the exit error of an adopted process.
var ErrStatusUnknown = errors.New("exit status unknown")

// These are the intervals of polls. A user waits for a start or a stop, and those polls soon end. An adopted process is
// polled for as long as the job runs.
const (
	pollInterval        = 10 * time.Millisecond // of a local condition
	probeInterval       = 25 * time.Millisecond // of a request to a daemon, at first
	maxProbeInterval    = time.Second
	adoptedPollInterval = 100 * time.Millisecond
)

// Adopt returns the process of this user whose command line ends with args, or nil.
func Adopt(args ...string) *Child {
	// The process is found by its command line, because its parent may have died before it could record a PID. The
	// NUL bytes make only whole arguments match. Any user can choose a command line, so the owner is checked too.
	suffix := "\x00" + strings.Join(args, "\x00") + "\x00"
	matches := func(pid int) bool {
		var file syscall.Stat_t
		name := fmt.Sprintf("/proc/%d/cmdline", pid)
		if syscall.Stat(name, &file) != nil || int(file.Uid) != os.Geteuid() {
			return false
		}
		line, _ := os.ReadFile(name) // empty once it exits
		return strings.HasSuffix(string(line), suffix)
	}

	all, _ := procfs.AllProcs()
	i := slices.IndexFunc(all, func(p procfs.Proc) bool { return matches(p.PID) })
	if i < 0 {
		return nil
	}

	c := &Child{exited: make(chan struct{}), err: ErrStatusUnknown}
	c.Process, _ = os.FindProcess(all[i].PID) // on Unix it always succeeds

	// Before Linux 5.3 only a parent can wait for a process, so this polls. Unlike signal 0, the command line does
	// not take a zombie or a reused PID for the running process.
	go func() {
		for matches(c.Process.Pid) {
			time.Sleep(adoptedPollInterval)
		}
		close(c.exited)
	}()
	return c
}

// StartLogged starts cmd with its output appended to logFile.
func StartLogged(cmd *exec.Cmd, logFile string) (*Child, error) {
	log, err := os.OpenFile(logFile, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o640)
	if err != nil {
		return nil, err
	}
	defer log.Close()
	cmd.Stdout = log
	cmd.Stderr = log
	return StartChild(cmd)
}

// Running reports whether the child has yet to exit.
func (c *Child) Running() bool {
	select {
	case <-c.exited:
		return false
	default:
		return true
	}
}

// Exited returns a channel that is closed when the child has exited.
func (c *Child) Exited() <-chan struct{} { return c.exited }

// Wait waits for the child to exit, and returns the error of that.
func (c *Child) Wait() error {
	<-c.exited
	return c.err
}

// ExplainFullDisk adds the cause to err if the child is a daemon that has exited because its disk is full. The child
// may be nil.
func (c *Child) ExplainFullDisk(err error) error {
	if c == nil || c.Running() {
		return err
	}
	if exit, ok := errors.AsType[*exec.ExitError](c.err); ok && exit.ExitCode() == supervised.ExitDiskFull {
		return fmt.Errorf("%w: its disk is full", err)
	}
	return err
}

// Signal signals the child, unless it is nil or has exited.
func (c *Child) Signal(s os.Signal) {
	if c != nil && c.Running() {
		_ = c.Process.Signal(s)
	}
}

// killTimeout bounds the wait for a killed process, which cannot exit while its disk hangs. It allows for freeing much
// memory.
const killTimeout = 10 * time.Second

// Stop closes the child's input, kills it after timeout, and returns the error of its exit.
func (c *Child) Stop(timeout time.Duration) error {
	if c.Stdin != nil {
		_ = c.Stdin.Close() // already closed if the child has exited
	}
	kill := time.AfterFunc(timeout, func() { c.Signal(syscall.SIGKILL) })
	defer kill.Stop()
	select {
	case <-c.exited:
		return c.err
	case <-time.After(timeout + killTimeout):
		return errors.New("still running after SIGKILL")
	}
}

// WithLog appends the last lines of a log to err. If the log ends with a crash, it appends the beginning of the
// crash report instead.
func WithLog(err error, logFile string) error {
	f, openErr := os.Open(logFile)
	if openErr != nil {
		return errors.Join(err, openErr)
	}
	defer f.Close()

	// A crash ends with the stacks of all goroutines, so its cause can be megabytes before the end, and the last
	// lines say nothing. The numbers of lines are what fits a message.
	lines := strings.Split(ReadTail(f, 4<<20), "\n")
	if start := findCrash(lines); start >= 0 {
		// The line before the report is included, because C code prints its reason before it aborts.
		lines = lines[max(0, start-1):min(start+12, len(lines))]
		return fmt.Errorf("%w\nCrash in %s:\n%s", err, logFile, strings.Join(lines, "\n"))
	}
	return fmt.Errorf("%w\nLast lines of %s:\n%s", err, logFile, strings.Join(lines[max(0, len(lines)-10):], "\n"))
}

var (
	crashStart = regexp.MustCompile(`^(panic|fatal error|SIG[A-Z]+): `)
	crashEnd   = regexp.MustCompile(`^\t.*:\d+|^\w+ +0x[0-9a-f]+$`) // a stack frame or a register
)

// findCrash returns the index at which Go's crash report starts, or -1 if the lines do not end with one.
func findCrash(lines []string) int {
	if crashEnd.MatchString(lines[len(lines)-1]) {
		for i, line := range slices.Backward(lines) {
			if crashStart.MatchString(line) {
				return i
			}
		}
	}
	return -1
}

// ReadTail returns the text in the last maxBytes of f, as far as it is readable.
func ReadTail(f *os.File, maxBytes int64) string {
	info, err := f.Stat()
	if err != nil {
		return ""
	}
	text, _ := io.ReadAll(io.NewSectionReader(f, max(0, info.Size()-maxBytes), maxBytes))
	return strings.TrimSpace(string(text))
}
