package main

import (
	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/bench"
)

type benchMD struct {
	benchmark
	md    bench.MD
	bytes string
}

func benchMDCommand(a *app) *cobra.Command {
	v := &benchMD{benchmark: benchmark{app: a}}
	cmd := &cobra.Command{
		Use:   "md",
		Short: "Make, find, stat, read and remove many files, as mdtest does",
		Long: `md has several processes make files, then counts them, and has each process work on those of another one.

Patterns: easy, empty files in a directory for each client; hard, files of 3,901 bytes in one directory for all.`,
		Example: `  benchfs bench md --pattern easy --files 10000
  benchfs bench md --pattern hard --depth 64 --target /mnt/other`,
	}
	cmd.Flags().StringVar(&v.md.Pattern, "pattern", "easy", "easy or hard")
	cmd.Flags().BoolVar(&v.md.Tree.Shared, "shared", false, "one directory for all clients")
	return v.command(cmd)
}

func benchSmallCommand(a *app) *cobra.Command {
	v := &benchMD{benchmark: benchmark{app: a}, md: bench.MD{Pattern: "small"}}
	cmd := &cobra.Command{
		Use:   "small",
		Short: "Work with trees of small files, as source code has them",
		Long:  `small is md with directories of few files each, which have from 64 bytes to --bytes.`,
		Example: `  benchfs bench small --files 5000
  benchfs bench small --target /mnt/other --json`,
	}
	return v.command(cmd)
}

func (v *benchMD) command(cmd *cobra.Command) *cobra.Command {
	f := cmd.Flags()
	v.flags(f)
	v.jsonFlag(cmd)
	f.IntVar(&v.md.Tree.Files, "files", 1000, "files that each client makes")
	f.IntVar(&v.md.Tree.PerDir, "per-dir", 0, "files in each directory (default by the benchmark)")
	f.StringVar(&v.bytes, "bytes", "", "size of a file (default by the benchmark)")
	cmd.Args = cobra.NoArgs
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		if err := v.prepare(); err != nil {
			return err
		}
		if v.bytes != "" {
			n, err := parseSize(v.bytes)
			if err != nil {
				return err
			}
			v.md.Tree.Bytes = int(n)
		}
		if t := v.md.Tree; v.md.Pattern != "easy" && (f.Changed("bytes") && t.Bytes == 0 || f.Changed("shared") && !t.Shared) {
			return usagef("flags add to a pattern, and take nothing away: begin with 'md --pattern easy'")
		}
		return v.carryOut(cmd.Context(), "md "+v.md.Pattern, func(c bench.Config) (*bench.Report, error) {
			v.md.Config = c
			return v.md.Run(cmd.Context())
		})
	}
	return cmd
}

func benchRPCCommand(a *app) *cobra.Command {
	v := &benchmark{app: a}
	b := bench.RPC{}
	cmd := &cobra.Command{
		Use:   "rpc",
		Short: "Measure the way between two nodes, or from here to one",
		Example: `  benchfs bench rpc
  benchfs bench rpc --from node0 --to node2 --json`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := v.prepare(); err != nil {
				return err
			}
			return v.carryOut(cmd.Context(), "rpc", func(c bench.Config) (*bench.Report, error) {
				b.Config = c
				return b.Run(cmd.Context())
			})
		},
	}
	f := cmd.Flags()
	f.StringVar(&b.From, "from", "", "node that asks (default this process)")
	f.StringVar(&b.To, "to", "", "node that answers (default the first)")
	f.IntVar(&b.Count, "count", 10_000, "small pings, at most 100,000")
	v.commonFlags(f)
	a.jsonFlag(cmd)
	return cmd
}

func benchSuiteCommand(a *app) *cobra.Command {
	v := &benchmark{app: a}
	b := bench.Suite{}
	size := ""
	cmd := &cobra.Command{
		Use:   "suite",
		Short: "Run the cases of IO500 and score them",
		Long: `suite runs io and md with their easy and hard patterns one after the other. The scores are geometric means, as IO500 has them:
of bandwidth without hot reads in GiB/s, of operations on names in thousands a second, and of these two.`,
		Example: `  benchfs bench suite
  benchfs bench suite --size 4GiB --files 20000 --target /mnt/other`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			err := v.prepare()
			if err == nil {
				b.Size, err = parseSize(size)
			}
			if err != nil {
				return err
			}
			return v.carryOut(cmd.Context(), "suite", func(c bench.Config) (*bench.Report, error) {
				b.Config = c
				return b.Run(cmd.Context())
			})
		},
	}
	f := cmd.Flags()
	v.flags(f)
	a.jsonFlag(cmd)
	f.StringVar(&size, "size", "1GiB", "bytes of the easy data; the hard case has a quarter")
	f.IntVar(&b.Files, "files", 1000, "files that each client makes, in the easy case and in the hard one")
	return cmd
}
