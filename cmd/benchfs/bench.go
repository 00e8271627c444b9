package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/benchfs/benchfs/internal/bench"
)

// benchmark holds the flags that all benchmarks share.
type benchmark struct {
	*app
	config   bench.Config
	disk     string // directory on the disk that is the limit
	noLimits bool
	limit    string // size of the file there
	results  string // directory that keeps the report
	page     string // file for the report as a page
}

func benchCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "bench",
		Short: "Measure a cluster, or any directory, beside the machine's own limits",
		Long: `bench measures a cluster through the client library, or with --target any directory, and prints each
figure beside what the machine itself reached in the same run. Every byte that is read is verified. A run in
which data differs, a client fails or a node falls over ends with exit code 1 and prints no figure.`,
		Args: cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error { return usagef("say what to measure") },
	}
	cmd.AddCommand(benchLimitsCommand(a), benchIOCommand(a), benchMDCommand(a), benchSmallCommand(a), benchRPCCommand(a),
		benchSuiteCommand(a), benchReportCommand(a), benchCompareCommand(a), benchMatrixCommand(a), benchWorkerCommand(a))
	return cmd
}

// benchWorkerCommand is how the benchmarks start their clients.
func benchWorkerCommand(a *app) *cobra.Command {
	return &cobra.Command{
		Use:    "worker",
		Short:  "Be a client of a benchmark",
		Hidden: true,
		Args:   cobra.NoArgs,
		RunE:   func(cmd *cobra.Command, _ []string) error { return bench.Work(cmd.Context(), a.in, os.Stdout) },
	}
}

func (v *benchmark) flags(f *pflag.FlagSet) {
	c := &v.config
	v.commonFlags(f)
	f.StringVar(&c.Place.Dir, "target", "", "measure this directory, which may be a mount, and not the cluster")
	f.IntVar(&c.Clients, "clients", 2, "processes that work at the same time")
	f.IntVar(&c.Stride, "stride", 1, "each client reads what the one so many further has made, as with IOR's -Q and mdtest's -N")
	f.StringArrayVar(&c.Launchers, "launch", nil, "start clients behind this command, such as 'ssh node1'; more than one take turns")
	f.StringVar(&c.Dir, "dir", "", "directory in the cluster or target for the benchmark's files (default a new one)")
	f.BoolVar(&c.Keep, "keep", false, "leave the files there")
	f.Uint64Var(&c.Seed, "seed", 0, "of the data that is written (default a new one)")
	f.BoolVar(&c.OnlyFiles, "drop-files-only", false, "with --target, drop the kernel's caches of the benchmark's files only, and not all as root")
}

// commonFlags are those that every benchmark has.
func (v *benchmark) commonFlags(f *pflag.FlagSet) {
	c := &v.config
	f.IntVar(&c.Depth, "depth", 0, "operations under way at the same time, of each client (default by the benchmark)")
	f.IntVar(&c.Repeat, "repeat", 1, "repetitions; figures are medians")
	f.IntVar(&c.Warmup, "warmup", 0, "repetitions before that do not count")
	f.BoolVar(&v.noLimits, "no-limits", false, "do not measure the machine's own limits")
	v.limitFlags(f)
	f.StringVar(&v.results, "results", resultsDir(), "directory that keeps the report")
	f.StringVar(&v.page, "html", "", "write the report to this file too, as a page with plots")
}

func (v *benchmark) limitFlags(f *pflag.FlagSet) {
	f.StringVar(&v.disk, "disk", "/var/tmp", "directory on the disk whose speed is the limit")
	f.StringVar(&v.limit, "disk-size", "256M", "bytes to measure that disk with")
}

// prepare reads the flags.
func (v *benchmark) prepare() error {
	program, err := os.Executable()
	if err != nil {
		return err
	}
	c := &v.config
	if c.Limits, err = v.limits(); err != nil {
		return err
	}
	if v.noLimits {
		c.Limits.Dir = ""
	}
	c.Command = []string{program, "bench", "worker"}
	c.Place.Servers = v.servers
	if c.Place.Dir != "" {
		if c.Place.Dir, err = filepath.Abs(c.Place.Dir); err != nil {
			return err
		}
	}
	if c.Clients < 0 || c.Repeat < 1 || c.Warmup < 0 || c.Depth < 0 || c.Stride < 0 {
		return usagef("--repeat must be at least 1, --clients, --stride, --warmup and --depth not negative")
	}
	c.Progress = v.live()
	return nil
}

func (v *benchmark) limits() (bench.Limits, error) {
	size, err := parseSize(v.limit)
	l := bench.Limits{Dir: v.disk, Bytes: size}
	if show := v.live(); show != nil {
		l.Begin = func(name string) { show("limit "+name, 0, 0) }
	}
	return l, err
}

// live returns what shows on a terminal how far the benchmark is, or nil.
func (v *benchmark) live() func(phase string, done, total int64) {
	if !isTerminal(v.errs) {
		return nil
	}
	phase, start := "", time.Time{}
	return func(now string, done, total int64) {
		if now != phase {
			phase, start = now, time.Now()
		}
		v.mu.Lock()
		defer v.mu.Unlock()
		v.bar = true
		fmt.Fprintf(v.errs, "\r\x1b[K%s", phase)
		if total > 0 {
			rate := float64(done) / max(time.Since(start).Seconds(), 1e-3)
			fmt.Fprintf(v.errs, " %3d%%  %d of %d, %.0f/s", done*100/total, done, total, rate)
		}
	}
}

// clearLine removes what live has shown.
func (v *benchmark) clearLine() {
	v.mu.Lock()
	defer v.mu.Unlock()
	if v.bar {
		fmt.Fprint(v.errs, "\r\x1b[K")
	}
	v.bar = false
}

func benchLimitsCommand(a *app) *cobra.Command {
	v := &benchmark{app: a}
	cmd := &cobra.Command{
		Use:   "limits",
		Short: "Measure the machine itself: memory, disk, loopback",
		Long:  `limits measures what no file system on this machine can pass. The disk is also measured by fio where that is installed.`,
		Example: `  benchfs bench limits
  benchfs bench limits --disk /mnt/nvme --json`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			l, err := v.limits()
			if err != nil {
				return err
			}
			found, err := l.Measure(cmd.Context())
			v.clearLine()
			if err != nil {
				return err
			}
			if v.json {
				return printJSON(v.out, map[string]any{"limits": found})
			}
			return bench.WriteLimits(v.out, found)
		},
	}
	v.limitFlags(cmd.Flags())
	a.jsonFlag(cmd)
	return cmd
}

// carryOut runs a benchmark, and keeps and prints what it came to.
func (v *benchmark) carryOut(ctx context.Context, name string, do func(bench.Config) (*bench.Report, error)) error {
	r, err := v.noted(ctx, name, do)
	v.clearLine()
	if errors.As(err, new(bench.SettingError)) {
		return usageError{err}
	} else if err != nil {
		return err
	}
	if v.page != "" { // what cannot be kept is still shown
		err = writePage(v.page, []*bench.Report{r})
	}
	if v.results != "" {
		if _, e := r.Keep(v.results); e != nil {
			err = errors.Join(err, fmt.Errorf("keep the report: %w", e))
		}
	}
	if v.json {
		return errors.Join(err, printJSON(v.out, r))
	}
	return errors.Join(err, r.WriteText(v.out))
}
