// Command benchfs is the BenchFS command-line client. It mounts the file system, manages files,
// administers clusters, queries metrics and runs benchmarks.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"runtime"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/heap"
	"github.com/benchfs/benchfs/internal/cli"
	"github.com/benchfs/benchfs/internal/job/launch/process"
)

func main() {
	if os.Getpid() == 1 {
		code, err := runAsInit()
		if err != nil {
			fmt.Fprintln(os.Stderr, "benchfs:", err)
		}
		os.Exit(code)
	}
	if process.IsReaper(os.Args) {
		if err := process.RunReaper(os.Args); err != nil {
			fmt.Fprintln(os.Stderr, "benchfs:", err)
			os.Exit(1)
		}
		return
	}
	heap.TuneGC()

	// A script starts background commands with SIGINT ignored. After a handler, a job's command would not inherit that.
	stopSignals := []os.Signal{syscall.SIGTERM}
	if !signal.Ignored(os.Interrupt) {
		stopSignals = append(stopSignals, os.Interrupt)
	}
	ctx, stop := signal.NotifyContext(context.Background(), stopSignals...)
	context.AfterFunc(ctx, stop) // a second signal terminates the process
	code := cli.Run(ctx, os.Args)

	// A command can have this status without any signal, and must not end the user's script then.
	hasHadCtrlC := ctx.Err() != nil && process.IsFromKeyboard(os.Interrupt)
	if hasHadCtrlC && code == process.ExitSignalBase+int(syscall.SIGINT) {
		dieOfInterrupt()
	}
	os.Exit(code)
}

// dieOfInterrupt ends the process by SIGINT, unless it has started with that signal ignored. After Ctrl-C, a shell ends
// its script only if the child has died of the signal. After a mere status of 130, it would start the next job.
func dieOfInterrupt() {
	signal.Reset(os.Interrupt)

	// A signal for this very thread is handled before the call returns, so the caller's exit cannot overtake it.
	runtime.LockOSThread()
	_ = syscall.Tgkill(os.Getpid(), syscall.Gettid(), syscall.SIGINT) // if it fails, the status still tells
}
