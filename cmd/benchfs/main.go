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
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // a second signal terminates the process
	os.Exit(cli.Run(ctx, os.Args))
}
