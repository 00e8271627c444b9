//go:build ucx

// Command benchfs-ucx performs the RDMA reads of the daemon or client that has started it.
package main

import (
	"fmt"
	"os"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/supervised"
	"github.com/benchfs/benchfs/transport/ucx/helper"
	"github.com/benchfs/benchfs/transport/ucx/worker"
)

func main() {
	var err error
	switch strings.Join(os.Args[1:], " ") {
	case helper.ServeFlag:
		err = serve()
	case helper.ListFlag:
		err = worker.Load()
		fmt.Println(strings.Join(worker.ListDirs(), "\n"))
	default:
		fmt.Fprintln(os.Stderr, helper.Name+": only for BenchFS of the same release; use 'benchfs run --transport ucx'")
		os.Exit(2)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func serve() error {
	// worker.Load makes SIGABRT fatal again, for UCX's assertions. The parent replaces a helper that has died.
	supervised.IgnoreSignals()

	// The sandbox does not affect files that are already open.
	closeInherited()

	// Registering memory with the adapter locks it, and the parent has sized that memory by the hard limit.
	var limit unix.Rlimit
	if unix.Getrlimit(unix.RLIMIT_MEMLOCK, &limit) == nil {
		limit.Cur = limit.Max
		_ = unix.Setrlimit(unix.RLIMIT_MEMLOCK, &limit) // the registration reports a low limit
	}

	var file unix.Stat_t
	if err := unix.Fstat(helper.MemoryFD, &file); err != nil {
		return fmt.Errorf("map shared memory: %w", err)
	}
	memory, err := unix.Mmap(helper.MemoryFD, 0, int(file.Size), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return fmt.Errorf("map shared memory: %w", err)
	}

	// The parent has created both ends as non-blocking. The worker polls this one itself, together with UCX's
	// descriptors, and os.NewFile keeps only a blocking descriptor out of Go's poller.
	if err := unix.SetNonblock(helper.SocketFD, false); err != nil {
		return err
	}

	// The sandbox must admit the directories of UCX's libraries, which are known only once it is loaded. It must be
	// in place before Serve, which exposes this process to the fabric.
	if err := worker.Load(); err != nil {
		return err
	}
	if err := applySandbox(worker.ListDirs()); err != nil {
		return fmt.Errorf("set up the sandbox: %w", err)
	}
	return worker.Serve(os.NewFile(helper.SocketFD, "parent"), memory)
}
