// Package daemonize continues a command in the background. The child gets a pipe as descriptor 3, on which it reports
// [Ready] or an error message.
package daemonize

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"syscall"
)

// Ready is the report of a child that has started.
const Ready = "ready"

// statusPipeEnv marks the child.
const statusPipeEnv = "BENCHFS_STATUS_PIPE"

// Parent is a process that waits for this one to start.
type Parent struct{ pipe *os.File }

// FindParent returns nil unless this process is a child of [Start].
func FindParent() *Parent {
	if os.Getenv(statusPipeEnv) == "" {
		return nil
	}
	_ = os.Unsetenv(statusPipeEnv)
	return Inherit()
}

// Inherit returns a parent that is known to have passed the pipe.
func Inherit() *Parent {
	syscall.CloseOnExec(3)
	return &Parent{os.NewFile(3, "report")}
}

// Report ends the parent's wait. Only the first call counts. p may be nil.
func (p *Parent) Report(text string) {
	if p != nil {
		_, _ = p.pipe.WriteString(text)
		_ = p.pipe.Close()
	}
}

// Start executes this command again in the background, and waits for its report.
func Start(ctx context.Context) error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	readEnd, writeEnd, err := os.Pipe()
	if err != nil {
		return err
	}
	defer readEnd.Close()

	// Go cannot fork, so the program runs again with the same arguments, and recognizes its role by the variable.
	// CommandContext would kill the child when ctx ends, although it is meant to outlive us.
	cmd := exec.Command(self)
	cmd.Args = os.Args
	cmd.Env = append(os.Environ(), statusPipeEnv+"=1")
	cmd.ExtraFiles = []*os.File{writeEnd}
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true} // detach from the terminal
	err = cmd.Start()

	// Our copy of the pipe must be closed, or the read below would not end when the child dies.
	_ = writeEnd.Close()
	if err != nil {
		return err
	}

	// The child has left the terminal, so Ctrl-C during its start reaches it only through us.
	stopForwarding := context.AfterFunc(ctx, func() { _ = cmd.Process.Signal(syscall.SIGTERM) })
	defer stopForwarding()

	// Only a child that has closed the pipe without a report is waited for, since its exit status is then the only
	// clue.
	switch report, err := io.ReadAll(readEnd); {
	case err != nil:
		return err
	case string(report) == Ready:
		return cmd.Process.Release()
	case len(report) > 0:
		return errors.New(string(report))
	}
	return fmt.Errorf("background process exited unexpectedly: %w", cmd.Wait())
}
