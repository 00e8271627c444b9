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
	interrupts := make(chan os.Signal, 1) // tells which of the two signals has ended ctx
	if !signal.Ignored(os.Interrupt) {
		stopSignals = append(stopSignals, os.Interrupt)
		signal.Notify(interrupts, os.Interrupt)
	}
	ctx, stop := signal.NotifyContext(context.Background(), stopSignals...)

	// A second signal terminates the process.
	context.AfterFunc(ctx, func() {
		stop()
		signal.Stop(interrupts)
	})
	code := cli.Run(ctx, os.Args)

	// A command can have either status without any signal, and must not end the user's script then. The second asks
	// for another run, as after a canceled start. Ctrl-C at any time withdraws that request, as it does for
	// --max-restarts.
	hasHadCtrlC := len(interrupts) > 0 && process.IsFromKeyboard(os.Interrupt)
	wasInterrupted := code == process.ExitKeyboard || code == process.ExitInterrupted
	if hasHadCtrlC && wasInterrupted {
		if code == process.ExitInterrupted {
			fmt.Fprintf(os.Stderr, "benchfs: you pressed Ctrl-C, so the job ends by SIGINT, not with status %d\n", code)
		}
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
