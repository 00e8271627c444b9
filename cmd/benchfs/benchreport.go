package main

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/bench"
)

// resultsDir returns where reports are kept unless the user says otherwise, or "" when he has no home.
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

// writePage writes reports as a page to a file.
func writePage(name string, reports []*bench.Report) (err error) {
	f, err := os.Create(name)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	return bench.WritePage(f, reports)
}

func benchReportCommand(a *app) *cobra.Command {
	page := ""
	cmd := &cobra.Command{
		Use:   "report [FILE|DIR...]",
		Short: "Show reports of earlier runs",
		Long:  `report shows reports that benchmarks have kept: those given, or all in the directory where they usually go.`,
		Example: `  benchfs bench report --html bench.html
  benchfs bench report ~/.local/state/benchfs/bench/20261201T101500.000000Z-io-easy.json`,
		RunE: func(_ *cobra.Command, args []string) error {
			if len(args) == 0 {
				args = []string{resultsDir()}
			}
			var all []*bench.Report
			for _, name := range args {
				found, err := bench.Load(name)
				if err != nil {
					return err
				}
				all = append(all, found...)
			}
			switch {
			case page != "":
				return writePage(page, all)
			case a.json:
				return printJSON(a.out, all)
			}
			for i, r := range all {
				if i > 0 {
					fmt.Fprintln(a.out)
				}
				if err := r.WriteText(a.out); err != nil {
					return err
				}
			}
			return nil
		},
	}
	cmd.Flags().StringVar(&page, "html", "", "write them to this file, as one page with plots")
	a.jsonFlag(cmd)
	return cmd
}

func benchCompareCommand(a *app) *cobra.Command {
	shares, tolerance := false, 0.0
	cmd := &cobra.Command{
		Use:   "compare OLD NEW",
		Short: "Tell whether two runs differ by more than chance",
		Long: `compare shows the change of each figure between two reports, or two directories of reports, and how probable a
change of that size is when nothing is different (p, by a permutation test). A tilde marks what may well be chance. It takes
four repetitions on each side to be sure of anything.`,
		Example: `  benchfs bench io --repeat 5 --results /tmp/old
  benchfs bench io --repeat 5 --results /tmp/new --depth 8
  benchfs bench compare /tmp/old /tmp/new
  benchfs bench compare --tolerance 15 test/results/performance /tmp/new`,
		Args: cobra.ExactArgs(2),
		RunE: func(_ *cobra.Command, args []string) error {
			old, err := bench.Load(args[0])
			if err != nil {
				return err
			}
			now, err := bench.Load(args[1])
			if err != nil {
				return err
			}
			found := bench.Compare(old, now, shares || tolerance > 0)
			if len(found) == 0 {
				return fmt.Errorf("%s and %s have no figure in common", args[0], args[1])
			}
			if a.json {
				err = printJSON(a.out, found)
			} else {
				err = bench.WriteDifferences(a.out, found)
			}
			for _, text := range bench.Unlike(append(old, now...)) {
				fmt.Fprintln(a.errs, "note:", text)
			}
			if missing := bench.Missing(old, now, true); tolerance > 0 && len(missing) > 0 {
				err = errors.Join(err, fmt.Errorf("%s lacks %q", args[1], missing))
			}
			for _, d := range found {
				if tolerance > 0 && d.Change < -tolerance/100 {
					err = errors.Join(err, fmt.Errorf("%s is %.0f %% worse", d.Name, -100*d.Change))
				}
			}
			return err
		},
	}
	cmd.Flags().BoolVar(&shares, "shares", false, "compare shares of what the machine reached in the same run, for reports from different machines or hours")
	cmd.Flags().Float64Var(&tolerance, "tolerance", 0, "compare shares, and exit with 1 when one is worse by more than this many percent")
	a.jsonFlag(cmd)
	return cmd
}

func benchMatrixCommand(a *app) *cobra.Command {
	v := &benchmark{app: a}
	page := ""
	cmd := &cobra.Command{
		Use:   "matrix FILE",
		Short: "Compare configurations that take turns",
		Long: `matrix runs one benchmark with several configurations in turn, and compares each with the first. FILE is TOML:

  bench = ["io", "--pattern", "easy", "--size", "256M"]
  rounds = 5

  [[case]]
  name = "one copy"
  nodes = 3                               # a cluster of its own; without it the one that runs

  [[case]]
  name = "two copies"
  nodes = 3
  env = { BENCHFS_STORAGE_REPLICAS = "2" }
  args = ["--depth", "8"]                 # after those of bench`,
		Example: `  benchfs bench matrix copies.toml --html copies.html`,
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			m, err := bench.LoadMatrix(args[0])
			if err != nil {
				return usageError{err}
			}
			program, err := os.Executable()
			if err != nil {
				return err
			}
			reports, err := m.Run(cmd.Context(), program, func(round int, c *bench.Case) {
				if isTerminal(a.errs) {
					fmt.Fprintf(a.errs, "\r\x1b[Kround %d of %d: %s ", round+1, m.Rounds, c.Name)
				}
			})
			v.bar = isTerminal(a.errs)
			v.clearLine()
			if err != nil {
				return err
			}
			return showMatrix(a, m, reports, page)
		},
	}
	cmd.Flags().StringVar(&page, "html", "", "write all reports to this file, as one page with plots")
	a.jsonFlag(cmd)
	return cmd
}

func showMatrix(a *app, m *bench.Matrix, reports map[string][]*bench.Report, page string) error {
	first := m.Cases[0].Name
	found := map[string][]bench.Difference{}
	var all []*bench.Report
	for _, c := range m.Cases {
		if c.Name != first {
			found[c.Name] = bench.Compare(reports[first], reports[c.Name], false)
		}
		for _, r := range reports[c.Name] {
			named := *r
			named.Name += ", " + c.Name
			all = append(all, &named)
		}
	}
	if page != "" {
		if err := writePage(page, all); err != nil {
			return err
		}
	}
	if a.json {
		return printJSON(a.out, map[string]any{"against": first, "cases": found})
	}
	for _, c := range m.Cases[1:] {
		fmt.Fprintf(a.out, "%s (new) against %s (old)\n", c.Name, first)
		if err := bench.WriteDifferences(a.out, found[c.Name]); err != nil {
			return err
		}
	}
	return nil
}
