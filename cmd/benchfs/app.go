package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"go.opentelemetry.io/otel/trace"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/filesync"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/telemetry/tracing"
)

// app is what verbs work with: the streams, the flags they share and the cluster.
type app struct {
	in        io.Reader
	out, errs io.Writer
	umask     fs.FileMode
	servers   []string      // nil means BENCHFS_SERVER or this machine
	wait      time.Duration // for a cluster that does not answer, or that nobody leads
	json      bool

	answers *bufio.Reader // in, once a question was asked
	tracer  trace.Tracer  // nil unless the environment names a collector
	cluster *client.FS    // nil until a verb needs it
	files   filesync.FS

	mu   sync.Mutex
	code int  // the worst of what was reported
	bar  bool // a progress bar stands on the last line of errs
}

// execute parses args and runs the verb they name.
func (a *app) execute(ctx context.Context, args []string) error {
	root := rootCommand(a)
	root.SetArgs(longFlags(root, args))
	root.SetIn(a.in)
	root.SetOut(a.out)
	root.SetErr(a.errs)
	if tracing.Wanted() {
		t, end, err := tracing.Open(ctx, tracing.Config{Service: "benchfs", Lost: func(err error) { fmt.Fprintln(a.errs, "benchfs:", err) }})
		if err != nil {
			return err
		}
		defer func() { _ = end() }()
		a.tracer = t
	}
	started := false
	onStart(root, func() { started = true })
	cmd, err := root.ExecuteContextC(ctx)
	if a.cluster != nil {
		if e := a.cluster.Close(); e != nil {
			a.report(e)
		}
	}
	if err != nil && (!started || errors.As(err, new(usageError))) {
		return usageError{hinted{err, "Try '" + cmd.CommandPath() + " --help' for more information."}}
	}
	return err
}

// onStart has f called when the command line is understood and a verb of root begins.
func onStart(root *cobra.Command, f func()) {
	if run := root.RunE; run != nil {
		root.RunE = func(cmd *cobra.Command, args []string) error {
			f()
			return run(cmd, args)
		}
	}
	for _, c := range root.Commands() {
		onStart(c, f)
	}
}

// report tells the user what went wrong, and lets the verb go on. Interruptions are told once.
func (a *app) report(err error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	interrupted := errors.Is(err, context.Canceled)
	if !interrupted || a.code == 0 {
		clear := ""
		if a.bar {
			clear = "\r\x1b[K"
		}
		fmt.Fprintf(a.errs, "%sbenchfs: %s\n", clear, explain(err))
	}
	a.code = max(a.code, exitCode(err))
}

// onFiles returns a verb that works with the cluster's files.
func (a *app) onFiles(verb func(ctx context.Context, args []string) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, args []string) error {
		if _, err := a.remote(cmd.Context()); err != nil {
			return err
		}
		return verb(cmd.Context(), args)
	}
}

// remote returns the cluster's files.
func (a *app) remote(ctx context.Context) (filesync.FS, error) {
	if a.files == nil {
		c, err := a.led(ctx)
		if err != nil {
			return nil, err
		}
		a.files = filesync.NewRemote(ctx, c)
	}
	return a.files, nil
}

// dial connects to the cluster once.
func (a *app) dial(ctx context.Context) (*client.FS, error) {
	if a.cluster != nil {
		return a.cluster, nil
	}
	c, err := a.connect(ctx, a.servers)
	a.cluster = c
	return c, err
}

// led connects to the cluster once, and waits for as long as the user wants until somebody leads it.
func (a *app) led(ctx context.Context) (*client.FS, error) {
	for deadline := time.Now().Add(a.wait); ; {
		s, err := a.status(ctx)
		if err == nil && s.Leader == "" {
			err = hinted{leaderless(s), "It has one when most of its voters reach each other. If they are lost for good, 'benchfs cluster recover' goes on without them."}
		}
		if err == nil || a.cluster == nil || ctx.Err() != nil || time.Now().After(deadline) {
			return a.cluster, err
		}
	}
}

// connect connects to any cluster. The caller closes the connection.
func (a *app) connect(ctx context.Context, servers []string) (*client.FS, error) {
	limit, cancel := context.WithTimeout(ctx, a.wait)
	defer cancel()
	c, err := client.Dial(limit, client.Config{Servers: servers, Umask: new(posix.Mode), Tracer: a.tracer})
	switch {
	case limit.Err() != nil && ctx.Err() == nil && err != nil:
		err = hinted{fmt.Errorf("no node of the cluster has answered in %v", a.wait), "--server or BENCHFS_SERVER names nodes, and --timeout how long to wait."}
	case errors.Is(err, client.ErrAddress):
		err = usageError{err}
	case errors.Is(err, client.ErrUntrusted):
		err = hinted{err, "BENCHFS_TLS_CERT, BENCHFS_TLS_KEY and BENCHFS_TLS_CA, or BENCHFS_SECRET_FILE, say who you are; see 'benchfs tls --help'."}
	case errors.Is(err, syscall.ECONNREFUSED):
		err = hinted{err, "Is a cluster running? 'benchfs up' starts one, and --server names another."}
	}
	return c, err
}

// jsonFlag gives a verb that lists the flag --json.
func (a *app) jsonFlag(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&a.json, "json", false, "print JSON")
}

// longFlags lets flags of find be written with one dash, as in "find / -name x".
func longFlags(root *cobra.Command, args []string) []string {
	cmd, _, err := root.Find(args)
	if err != nil || cmd.Name() != "find" {
		return args
	}
	long := make([]string, 0, len(args))
	for i := 0; i < len(args); i++ {
		arg := args[i]
		if arg == "--" {
			return append(long, args[i:]...)
		}
		f := cmd.Flags().Lookup(strings.TrimLeft(arg, "-"))
		if f == nil || !strings.HasPrefix(arg, "-") {
			long = append(long, arg)
			continue
		}
		long = append(long, "--"+f.Name)
		if f.NoOptDefVal == "" && i+1 < len(args) {
			i++
			long = append(long, args[i]) // a value may look like a flag
		}
	}
	return long
}

// processUmask returns the umask. The process has no other thread yet that could make files meanwhile.
func processUmask() fs.FileMode {
	mask := syscall.Umask(0)
	syscall.Umask(mask)
	return fs.FileMode(mask) & os.ModePerm
}
