// Command benchfs works with the files of a BenchFS cluster, starts and stops clusters on one machine, and asks a cluster
// what it did.
package main

import (
	"bufio"
	"context"
	"io"
	"os"
	"os/signal"
	"syscall"

	"golang.org/x/term"

	"github.com/benchfs/benchfs/cmd/internal/heap"
)

func main() {
	heap.TuneGC()
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	context.AfterFunc(ctx, stop) // a second signal ends the process at once
	os.Exit(run(ctx, asHelper(os.Args[0], os.Args[1:])))
}

// run carries out one command line on the process's own streams and returns the exit code.
func run(ctx context.Context, args []string) int {
	a := &app{in: os.Stdin, out: os.Stdout, errs: os.Stderr, umask: processUmask()}
	flush := func() error { return nil }
	if !isTerminal(os.Stdout) {
		w := bufio.NewWriterSize(os.Stdout, 64<<10)
		a.out, flush = w, w.Flush
	}
	if err := a.execute(ctx, args); err != nil {
		a.report(err)
	}
	if err := flush(); err != nil {
		a.report(err)
	}
	return a.code
}

// isTerminal reports whether a person reads what is written to w.
func isTerminal(w io.Writer) bool {
	f, ok := w.(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}
