// Package bench implements 'benchfs bench'.
package bench

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/bench"
	"github.com/benchfs/benchfs/internal/cli/app"
)

// benchmark holds the flags that all benchmarks share.
type benchmark struct {
	*app.App
	config   *bench.Config // part of the workload
	noLimits bool
	results  string // directory for saved reports
	htmlFile string // path of the HTML report
}

// Command returns 'benchfs bench'.
func Command(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "bench",
		Short: "Benchmark a cluster or any directory",
		Long: `Benchmark a cluster through the client library, or any directory with --target.
Results are shown next to hardware limits measured in the same run.

All reads are verified. If verification fails, or a client or node crashes, the
benchmark exits with status 1 and prints no results.`,
		Args: cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error { return app.Usagef("missing subcommand") },
	}
	cmd.AddCommand(benchLimitsCommand(a), benchIOCommand(a), benchMDCommand(a), benchSmallCommand(a),
		benchRPCCommand(a), benchSuiteCommand(a), benchReportCommand(a), benchCompareCommand(a),
		benchMatrixCommand(a), benchWorkerCommand(a))
	return cmd
}

// benchWorkerCommand is the entry point of the client processes that benchmarks spawn.
func benchWorkerCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use:    "worker",
		Short:  "Run a benchmark client process",
		Hidden: true,
		Args:   cobra.NoArgs,
		RunE:   func(cmd *cobra.Command, _ []string) error { return bench.RunWorker(cmd.Context(), a.In, os.Stdout) },
	}
}

// addClientFlags adds the flags of the benchmarks that have client processes.
func addClientFlags(f *pflag.FlagSet, c *bench.Config) {
	f.StringVar(&c.Location.Dir, "target", "", "benchmark the local or mounted `DIR` instead of the cluster")
	f.IntVar(&c.Clients, "clients", 2, "number of concurrent client processes")
	f.IntVar(&c.Stride, "stride", 1, "client i reads the files of client i+`N`, like IOR -Q and mdtest -N")
	f.StringArrayVar(&c.Launchers, "launch", nil,
		"start clients through `COMMAND`, such as 'ssh node1' (repeatable, used round-robin)")
	f.StringVar(&c.Dir, "dir", "", "working `DIR` within the cluster or target (default: a new directory)")
	f.BoolVar(&c.Keep, "keep", false, "do not delete the test files")
	f.Uint64Var(&c.Seed, "seed", 0, "seed for the generated data (default: random)")
	f.BoolVar(&c.OnlyFiles, "drop-files-only", false,
		"with --target, evict only the test files from the page cache, even as root")
}

type workload interface {
	Name() string
	Run(context.Context) (*bench.Report, error)
}

// bindWorkload makes cmd run w, and adds the flags that apply to every benchmark. They set c, which is part of w.
func bindWorkload(a *app.App, cmd *cobra.Command, w workload, c *bench.Config) *cobra.Command {
	v := &benchmark{App: a, config: c}
	f := cmd.Flags()
	cmd.Args = cobra.NoArgs
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if err := checkCounts(f); err != nil {
			return err
		}
		return v.runAndReport(cmd.Context(), w)
	}
	a.AddJSONFlag(cmd)
	f.IntVar(&c.Depth, "depth", 0, "queue depth per client (default: depends on the benchmark)")
	f.IntVar(&c.Repeat, "repeat", 1, "number of measured runs; the median is reported")
	f.IntVar(&c.Warmup, "warmup", 0, "number of unmeasured warm-up runs")
	f.BoolVar(&v.noLimits, "no-limits", false, "skip the hardware limits")
	addLimitFlags(f, &c.Limits)
	f.StringVar(&v.results, "results", resultsDir(), "save the JSON report in `DIR`")
	f.StringVar(&v.htmlFile, "html", "", "also write an HTML report with charts to `FILE`")
	return cmd
}

func addLimitFlags(f *pflag.FlagSet, l *bench.Limits) {
	f.StringVar(&l.Dir, "disk", "/var/tmp", "measure the disk limit in `DIR`")
	f.Func("disk-size", "`SIZE` of the disk limit's test file (default 256M)", setPositiveSize(&l.Bytes))
}

func setSize[T int | int64](to *T) func(string) error {
	return func(text string) error {
		n, err := bytesize.Parse(text)
		*to = T(n)
		return err
	}
}

// setPositiveSize refuses 0, which a workload would silently replace with its default.
func setPositiveSize[T int | int64](to *T) func(string) error {
	return func(text string) error {
		if err := setSize(to)(text); err != nil {
			return err
		}
		if *to < 1 {
			return errors.New("must be at least 1 byte")
		}
		return nil
	}
}

// minCounts holds the lowest value of each flag that is a count. A workload would silently replace most zeros with
// its defaults.
var minCounts = map[string]int64{
	"clients": 1, "count": 1, "depth": 1, "files": 1, "per-dir": 1, "repeat": 1, "segments": 1,
	"stride": 0, "warmup": 0,
}

// checkCounts checks the flags that the user has given against minCounts.
func checkCounts(flags *pflag.FlagSet) (err error) {
	flags.Visit(func(f *pflag.Flag) {
		lowest, isCount := minCounts[f.Name]
		if !isCount {
			return
		}
		n, _ := strconv.ParseInt(f.Value.String(), 10, 64) // the flag has parsed it before
		if n < lowest {
			err = app.Usagef("--%s must be at least %d", f.Name, lowest)
		}
	})
	return err
}

// applyFlags validates the flags and completes v.config.
func (v *benchmark) applyFlags() error {
	program, err := os.Executable()
	if err != nil {
		return err
	}
	c := v.config
	if v.noLimits {
		c.Limits.Dir = ""
	}
	c.Command = []string{program, "bench", "worker"}
	c.Location.Servers = v.Servers
	if c.Location.Dir != "" {
		if !isDir(c.Location.Dir) {
			return app.Usagef("--target: %s must be an existing directory that you can access", c.Location.Dir)
		}
		c.Location.Dir, err = filepath.Abs(c.Location.Dir)
		if err != nil {
			return err
		}
	}
	c.Progress = v.progressFunc()
	return checkHTMLFile(v.htmlFile)
}

// progressFunc returns a callback that displays progress if stderr is a terminal.
func (v *benchmark) progressFunc() func(phase string, done, total int64) {
	if !app.IsTerminal(v.Errs) {
		return func(string, int64, int64) {}
	}
	phase := ""
	start := time.Time{}
	return func(now string, done, total int64) {
		if now != phase {
			phase = now
			start = time.Now()
		}
		v.Mu.Lock()
		defer v.Mu.Unlock()
		v.ProgressShown = true
		fmt.Fprintf(v.Errs, "\r\x1b[K%s", phase)
		if total > 0 {
			rate := float64(done) / max(time.Since(start).Seconds(), 1e-3)
			fmt.Fprintf(v.Errs, " %3d%%  %d of %d, %.0f/s", done*100/total, done, total, rate)
		}
	}
}

// clearLine erases the progress line.
func (v *benchmark) clearLine() {
	v.Mu.Lock()
	defer v.Mu.Unlock()
	if v.ProgressShown {
		fmt.Fprint(v.Errs, "\r\x1b[K")
	}
	v.ProgressShown = false
}

func benchLimitsCommand(a *app.App) *cobra.Command {
	v := &benchmark{App: a}
	l := &bench.Limits{}
	cmd := &cobra.Command{
		Use:   "limits",
		Short: "Measure hardware limits: memory, disk and loopback",
		Long: `Measure this host's memory, disk and loopback performance, the upper bounds for
any file system running on it. If fio is installed, it also measures the disk as
a cross-check.`,
		Example: `  benchfs bench limits
  benchfs bench limits --disk /mnt/nvme --json`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			// The limits have no count of operations, so only their names are shown. That line is erased before
			// a result or an error is printed.
			l.Begin = func(name string) { v.progressFunc()("limit "+name, 0, 0) }
			found, err := l.Measure(cmd.Context())
			v.clearLine()
			if err != nil {
				return err
			}
			if v.JSON {
				return app.PrintJSON(v.Out, map[string]any{"limits": found})
			}
			return bench.WriteLimits(v.Out, found)
		},
	}
	addLimitFlags(cmd.Flags(), l)
	a.AddJSONFlag(cmd)
	return cmd
}

// runAndReport runs a benchmark, then saves and prints its report.
func (v *benchmark) runAndReport(ctx context.Context, w workload) error {
	if err := v.applyFlags(); err != nil {
		return err
	}
	r, err := v.runWithMetrics(ctx, w)
	v.clearLine()
	if errors.As(err, new(bench.SettingError)) {
		return app.AsUsage(err)
	} else if err != nil {
		return err
	}

	// A run can take long, so its report is printed even if it cannot be saved.
	err = writeHTMLReport(v.htmlFile, nil, bench.Side{Reports: []*bench.Report{r}})
	if v.results != "" {
		if _, e := r.Save(v.results); e != nil {
			err = errors.Join(err, fmt.Errorf("save report: %w", e))
		}
	}
	if v.JSON {
		return errors.Join(err, app.PrintJSON(v.Out, r))
	}
	return errors.Join(err, r.WriteText(v.Out))
}
