// Command benchfs is the BenchFS command-line client. It mounts the file system, manages files,
// administers clusters, queries metrics and runs benchmarks.
package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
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
	os.Exit(cli.Run(ctx, os.Args))
}
