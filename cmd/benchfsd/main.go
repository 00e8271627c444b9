// Command benchfsd is the BenchFS daemon.
package main

import (
	"errors"
	"fmt"
	"os"
	"os/signal"
	"runtime"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/cmd/internal/heap"
	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/failpoint"
	"github.com/benchfs/benchfs/internal/version"
	"github.com/benchfs/benchfs/node"
)

// Exit codes, as docs/operations.md has them.
const (
	exitOK = iota
	exitFault
	exitUsage
	exitDamaged
)

func main() { os.Exit(run()) }

func run() int {
	err := command().Execute()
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
	case errors.Is(err, node.ErrDamaged):
		return exitDamaged
	}
	return exitFault
}

// nodeError is a fault of the running daemon, as against one of its command line or configuration.
type nodeError struct{ error }

func (e *nodeError) Unwrap() error { return e.error }

func command() *cobra.Command {
	var check, show bool
	c := &cobra.Command{
		Use:   "benchfsd [CONFIG.toml]",
		Short: "Serve this node's part of a BenchFS file system",
		Long: `benchfsd serves this node's part of a BenchFS file system.

Without an argument it reads benchfs.toml in the working directory, or takes the defaults if there is none.
SIGHUP reloads the configuration. SIGINT and SIGTERM stop the daemon in order, a second one at once.

Exit codes: 0 stopped in order, 1 fault while running, 2 bad usage or configuration, 3 damaged data.`,
		Example: `  benchfsd                                       a node on 127.0.0.1:50051 with its data in ./benchfs-data
  benchfsd /etc/benchfs/benchfs.toml             a node as that file says
  BENCHFS_NODE_LOG_LEVEL=debug benchfsd          the environment goes before the file
  benchfsd --print-config > benchfs.toml         a file to begin with`,
		Args:    cobra.MaximumNArgs(1),
		Version: fmt.Sprintf("%s %s %s/%s", version.String(), runtime.Version(), runtime.GOOS, runtime.GOARCH),
		// What is wrong is said once, by run.
		SilenceErrors: true, SilenceUsage: true,
		RunE: func(_ *cobra.Command, args []string) error {
			path := ""
			if len(args) > 0 {
				if path = args[0]; path == "" {
					return errors.New("the configuration file has an empty name, as from a variable that is not set")
				}
			}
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
				fmt.Println("configuration ok")
				return nil
			}
			if names := failpoint.Unknown(); len(names) > 0 {
				return fmt.Errorf("BENCHFS_FAILPOINTS: no such point: %s", strings.Join(names, ", "))
			}
			return start(path, cfg)
		},
	}
	c.Flags().BoolVar(&check, "check-config", false, "say whether the configuration is right, and stop")
	c.Flags().BoolVar(&show, "print-config", false, "print the configuration as it would be used, and stop")
	c.SetVersionTemplate("benchfsd {{.Version}}\n")
	return c
}

func start(path string, cfg *config.Config) error {
	log, level := newLogger(os.Stderr, cfg.Node.LogLevel)
	defer log.Sync() // stderr cannot be synced everywhere
	d := &daemon{
		path: path, cfg: cfg, log: log, level: level, manager: serviceManager(),
		stop: make(chan os.Signal, 2), reload: make(chan os.Signal, 1),
	}
	heap.Pace()
	signal.Notify(d.stop, syscall.SIGINT, syscall.SIGTERM)
	signal.Notify(d.reload, syscall.SIGHUP)
	for {
		err := d.run()
		switch {
		case errors.Is(err, node.ErrRestart):
			log.Info("starting again", zap.Error(err))
		case err != nil:
			return &nodeError{err}
		default:
			return nil
		}
	}
}
