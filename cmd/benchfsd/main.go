// Command benchfsd is the BenchFS daemon.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"runtime"
	"slices"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/heap"
	"github.com/benchfs/benchfs/internal/base/scheduler"
	"github.com/benchfs/benchfs/internal/base/supervised"
	"github.com/benchfs/benchfs/internal/base/usage"
	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/node"
)

// Exit codes, documented in docs/reference.md.
const (
	exitOK = iota
	exitFailure
	exitUsage
	exitCorrupt
)

func main() { os.Exit(run()) }

func run() int {
	if len(os.Args) == 2 && os.Args[1] == storeFlag {
		return runStore()
	}
	err := rootCommand().Execute()
	if err != nil {
		fmt.Fprintln(os.Stderr, "benchfsd:", strings.ReplaceAll(err.Error(), "\n", "\nbenchfsd: "))
	}
	return exitCode(err)
}

func exitCode(err error) int {
	var fault *nodeError
	switch {
	case err == nil:
		return exitOK
	case !errors.As(err, &fault):
		return exitUsage
	case errors.Is(err, node.ErrCorrupt):
		return exitCorrupt
	case errors.Is(err, syscall.ENOSPC), errors.Is(err, syscall.EDQUOT):
		return supervised.ExitDiskFull
	}
	return exitFailure
}

// nodeError marks a runtime failure, as opposed to a usage or configuration error.
type nodeError struct{ error }

func (e *nodeError) Unwrap() error { return e.error }

func rootCommand() *cobra.Command {
	var check, show, isSupervised bool
	c := &cobra.Command{
		Use:   "benchfsd [CONFIG.toml]",
		Short: "Run a BenchFS node",
		Long: `Run a BenchFS node, which serves metadata, file data, metrics and the web UI.

Without an argument, benchfsd reads ./benchfs.toml if it exists and otherwise
uses the defaults. BENCHFS_<SECTION>_<KEY> variables override the file.

SIGHUP reloads the configuration. SIGINT or SIGTERM starts a graceful shutdown;
a second signal exits immediately.

Exit status: 0 clean shutdown, 1 runtime failure, 2 invalid usage or
configuration, 3 data corruption, 4 disk full.`,
		Example: `  benchfsd                                # listen on 127.0.0.1:50051, store in ./benchfs-data
  benchfsd /etc/benchfs/benchfs.toml      # use a configuration file
  BENCHFS_NODE_LOG_LEVEL=debug benchfsd   # override one setting
  benchfsd --print-config > benchfs.toml  # generate a configuration file`,
		Args:    cobra.MaximumNArgs(1),
		Version: fmt.Sprintf("%s %s %s/%s", version.String(), runtime.Version(), runtime.GOOS, runtime.GOARCH),
		// run prints the error.
		SilenceErrors: true, SilenceUsage: true,
		RunE: func(_ *cobra.Command, args []string) error {
			path := ""
			if len(args) > 0 {
				// An empty path would select the defaults, and start a new, empty cluster in the working directory.
				path = args[0]
				if path == "" {
					return errors.New("configuration file path is empty (unset shell variable?)")
				}
			}

			// Only runDaemon returns a nodeError. Every error before it gives the exit status for a wrong
			// configuration, which a restart cannot cure.
			cfg, err := config.Load(path, os.Environ())
			switch {
			case err != nil:
				return err
			case show:
				fmt.Print(cfg.TOML())
				return nil
			case check:
				if err := node.CheckFiles(cfg); err != nil {
					return err
				}
				for _, w := range cfg.Warnings() {
					fmt.Fprintln(os.Stderr, "benchfsd: warning:", w)
				}
				fmt.Println("configuration ok")
				return nil
			}

			// A fault test whose failpoint is compiled out or misspelled would pass without injecting anything. The
			// points of staging and mounts belong to benchfs, and a job's daemons merely inherit them.
			if !failpoint.Enabled && os.Getenv("BENCHFS_FAILPOINTS") != "" {
				fmt.Fprintln(os.Stderr,
					"benchfsd: warning: BENCHFS_FAILPOINTS has no effect without the failpoints build tag")
			}
			isInherited := func(name string) bool {
				area, _, _ := strings.Cut(name, ".")
				return area == "stage" || area == "publish" || area == "mount"
			}
			if names := slices.DeleteFunc(failpoint.Unknown(), isInherited); len(names) > 0 {
				return fmt.Errorf("BENCHFS_FAILPOINTS: no such point: %s", strings.Join(names, ", "))
			}
			return runDaemon(path, cfg, isSupervised)
		},
	}
	usage.ShortenSwitches(c)
	c.Flags().BoolVar(&check, "check-config", false, "validate the configuration and exit")
	c.Flags().BoolVar(&show, "print-config", false, "print the effective configuration and exit")
	c.Flags().BoolVar(&isSupervised, "supervised", false,
		"ignore SIGINT and SIGTERM, and stop at the end of standard input")
	c.SetVersionTemplate("benchfsd {{.Version}}\n")
	return c
}

func runDaemon(path string, cfg *config.Config, isSupervised bool) error {
	log, level := newLogger(os.Stderr, cfg.Node.LogLevel)
	defer log.Sync() // ignore the error: stderr may not support fsync
	d := &daemon{
		path: path, cfg: cfg, log: log, level: level,
		// stop holds two signals, since the second one aborts a graceful shutdown. Reloads can be merged.
		stop: make(chan os.Signal, 2), reload: make(chan os.Signal, 1),
	}

	heap.TuneGC()
	scheduler.Tune(8) // the held P is then at most an eighth of all

	// A scheduler signals all processes of a job at once, but stage-out still needs the nodes. So a supervised
	// daemon stops only when its parent closes the pipe, or dies.
	if isSupervised {
		context.AfterFunc(supervised.Context(), func() { d.stop <- syscall.SIGTERM })
	} else {
		signal.Notify(d.stop, syscall.SIGINT, syscall.SIGTERM)
	}
	signal.Notify(d.reload, syscall.SIGHUP)

	if err := prepareSecret(cfg, log); err != nil {
		return &nodeError{err}
	}

	// Some recovery steps take effect only when the node is opened again. That happens within this process, since
	// there may be no service manager to restart it.
	for {
		err := d.run()
		switch {
		case errors.Is(err, node.ErrRestart):
			log.Info("restarting node", zap.Error(err))
		case err != nil:
			return &nodeError{err}
		default:
			return nil
		}
	}
}
