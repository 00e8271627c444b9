// Package supervised ties the life of a process to its parent instead of to signals.
package supervised

import (
	"context"
	"io"
	"os"
	"os/signal"
	"syscall"
)

// Context returns a context that is canceled at the end of standard input: when the parent closes the
// pipe, or dies. It calls [IgnoreSignals].
func Context() context.Context {
	IgnoreSignals()
	ctx, cancel := context.WithCancel(context.Background())
	go func() {
		defer cancel()
		_, _ = io.Copy(io.Discard, os.Stdin)
	}()
	return ctx
}

// IgnoreSignals makes the process survive the signals that are meant for a job's command, and that would end a Go
// program. A batch scheduler sends them to all processes of a job while the job's results are still to be saved.
// As a result, SIGQUIT does not print the stacks of such a process.
func IgnoreSignals() {
	signal.Ignore(syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP, syscall.SIGQUIT, syscall.SIGABRT)
}

// ExitDiskFull is the exit status of a daemon that has stopped because its disk is full. Its log is usually on that
// disk, and then cannot give the reason.
const ExitDiskFull = 4
