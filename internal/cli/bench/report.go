package bench

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/bench"
	"github.com/benchfs/benchfs/internal/cli/app"
)

// resultsDir returns the default directory for saved reports, or "" without a home directory.
func resultsDir() string {
	state := os.Getenv("XDG_STATE_HOME")
	if state == "" {
		home, err := os.UserHomeDir()
		if err != nil {
			return ""
		}
		state = filepath.Join(home, ".local", "state")
	}
	return filepath.Join(state, "benchfs", "bench")
}

// writeHTMLReport renders reports to the named HTML file.
func writeHTMLReport(name string, reports []*bench.Report) (err error) {
	f, err := os.Create(name)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	return bench.WriteHTML(f, reports)
}

func benchReportCommand(a *app.App) *cobra.Command {
	htmlFile := ""
	cmd := &cobra.Command{
		Use:   "report [FILE|DIR...]",
		Short: "Show saved benchmark reports",
		Long: `Show the given benchmark reports or, without arguments, all reports in the
default results directory.`,
		Example: `  benchfs bench report --html bench.html
  benchfs bench report ~/.local/state/benchfs/bench/20261201T101500.000000Z-io-easy.json`,
		RunE: func(_ *cobra.Command, args []string) error {
			// Every benchmark saves its report there, so it can be rendered in another format without running
			// again.
			if len(args) == 0 {
				args = []string{resultsDir()}
			}
			all, err := bench.Load(args...)
			if err != nil {
				return err
			}
			switch {
			case htmlFile != "":
				return writeHTMLReport(htmlFile, all)
			case a.JSON:
				return app.PrintJSON(a.Out, all)
			}
			for i, r := range all {
				if i > 0 {
					fmt.Fprintln(a.Out)
				}
				if err := r.WriteText(a.Out); err != nil {
					return err
				}
			}
			return nil
		},
	}
	cmd.Flags().StringVar(&htmlFile, "html", "", "write an HTML report with charts to `FILE`")
	a.AddJSONFlag(cmd)
	return cmd
}

func benchCompareCommand(a *app.App) *cobra.Command {
	normalize := false
	tolerance := 0.0
	cmd := &cobra.Command{
		Use:   "compare OLD NEW",
		Short: "Compare two runs and test for significance",
		Long: `Compare two reports, or two directories of reports. Each result shows the
relative change and a p-value from a permutation test. A tilde marks changes
that are not statistically significant. Significance requires at least four
repetitions on each side.`,
		Example: `  benchfs bench io --repeat 5 --results /tmp/old
  benchfs bench io --repeat 5 --results /tmp/new --depth 8
  benchfs bench compare /tmp/old /tmp/new
  benchfs bench compare --tolerance 15 /tmp/old /tmp/new`,
		Args: cobra.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			old, err := bench.Load(args[0])
			if err != nil {
				return err
			}
			now, err := bench.Load(args[1])
			if err != nil {
				return err
			}

			// A regression check often compares runs from different hosts or days, so by default it uses each
			// result as a share of that run's hardware baseline.
			found, missing := bench.Compare(old, now, normalize || tolerance > 0 && !cmd.Flags().Changed("shares"))

			// An empty comparison must not pass for one without regressions.
			if len(found) == 0 {
				return fmt.Errorf("%s and %s have no results in common", args[0], args[1])
			}
			if a.JSON {
				err = app.PrintJSON(a.Out, found)
			} else {
				err = bench.WriteDifferences(a.Out, found)
			}

			// Different settings are only a note, since their effect may be the very thing that is being measured.
			for _, text := range bench.SettingMismatches(append(old, now...)) {
				fmt.Fprintln(a.Errs, "note:", text)
			}

			// The verdict follows the table, so that a failed check still shows its numbers. A result that has
			// disappeared fails too, since it could hide a regression.
			if tolerance > 0 && len(missing) > 0 {
				err = errors.Join(err, fmt.Errorf("%s is missing results %q", args[1], missing))
			}

			// The tolerance alone decides, whatever the p-value. With fewer than four repetitions no change is
			// significant, so a check that required significance could never fail.
			for _, d := range found {
				if tolerance > 0 && d.Change < -tolerance/100 {
					err = errors.Join(err, fmt.Errorf("%s regressed by %.0f%%", d.Name, -100*d.Change))
				}
			}
			return err
		},
	}
	cmd.Flags().BoolVar(&normalize, "shares", false,
		"normalize results to each run's hardware baselines, to compare across hosts")
	cmd.Flags().Float64Var(&tolerance, "tolerance", 0,
		"exit with status 1 on a regression above `PERCENT` (makes --shares the default)")
	a.AddJSONFlag(cmd)
	return cmd
}

func benchMatrixCommand(a *app.App) *cobra.Command {
	v := &benchmark{App: a}
	htmlFile := ""
	cmd := &cobra.Command{
		Use:   "matrix FILE",
		Short: "Benchmark several configurations in interleaved runs",
		Long: `Run one benchmark against several configurations in interleaved rounds, and
compare each configuration with the first. FILE is in TOML format:

  bench = ["io", "--pattern", "easy", "--size", "256M"]
  rounds = 5

  [[case]]
  name = "one replica"
  nodes = 3                               # start a new cluster (optional)

  [[case]]
  name = "two replicas"
  nodes = 3
  env = { BENCHFS_STORAGE_REPLICAS = "2" }
  args = ["--depth", "8"]                 # appended to bench`,
		Example: `  benchfs bench matrix replicas.toml --html replicas.html`,
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			m, err := bench.LoadMatrix(args[0])
			if err != nil {
				return app.AsUsage(err)
			}

			// Each case runs as a child process of this same program, so that it can have its own environment and
			// cluster.
			program, err := os.Executable()
			if err != nil {
				return err
			}
			reports, err := m.Run(cmd.Context(), program, func(title string) { v.progressFunc()(title, 0, 0) })
			v.clearLine()
			if err != nil {
				return err
			}
			return printMatrix(a, m, reports, htmlFile)
		},
	}
	cmd.Flags().StringVar(&htmlFile, "html", "", "write an HTML report with charts to `FILE`")
	a.AddJSONFlag(cmd)
	return cmd
}

func printMatrix(a *app.App, m *bench.Matrix, reports map[string][]*bench.Report, htmlFile string) error {
	// Cases run interleaved on the same hardware, so they are compared without normalizing to baselines.
	first := m.Cases[0].Name
	found := map[string][]bench.Difference{}
	var all []*bench.Report
	for _, c := range m.Cases {
		if c.Name != first {
			found[c.Name], _ = bench.Compare(reports[first], reports[c.Name], false)
		}

		// All cases run the same benchmark, and the HTML page needs to tell them apart. Copies are renamed, since
		// the comparison matches results by their original names.
		for _, r := range reports[c.Name] {
			named := *r
			named.Name += ", " + c.Name
			all = append(all, &named)
		}
	}
	if htmlFile != "" {
		if err := writeHTMLReport(htmlFile, all); err != nil {
			return err
		}
	}
	if a.JSON {
		return app.PrintJSON(a.Out, map[string]any{"against": first, "cases": found})
	}
	for _, c := range m.Cases[1:] {
		fmt.Fprintf(a.Out, "%s (new) against %s (old)\n", c.Name, first)
		if err := bench.WriteDifferences(a.Out, found[c.Name]); err != nil {
			return err
		}
	}
	return nil
}
