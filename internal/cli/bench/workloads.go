package bench

import (
	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/bench"
	"github.com/benchfs/benchfs/internal/cli/app"
)

func benchIOCommand(a *app.App) *cobra.Command {
	var b bench.IO
	var write, read bool
	cmd := &cobra.Command{
		Use:   "io",
		Short: "Measure data throughput and IOPS, like IOR",
		Long: `Write files from several processes, then read them once with cold caches and
twice with warm caches.

Patterns:
  easy    one file per client, 4 MiB sequential transfers
  hard    one shared file, interleaved 47,008-byte records
  random  one file per client, 4 KiB random I/O
  mixed   like random, with 70% reads and 30% writes

--transfer, --block and --segments adjust a pattern and have the same meaning as
in IOR.`,
		Example: `  benchfs bench io --pattern easy --size 1GiB --clients 2 --json
  benchfs bench io --pattern random --size 256M --target /mnt/other
  benchfs bench io --write --dir /kept --seed 7 && benchfs bench io --read --dir /kept --seed 7`,
		PreRunE: func(*cobra.Command, []string) error {
			// A later --read must find the files, and generate the same data to verify them. By default, both the
			// directory and the seed differ in each run.
			if (write || read) && (b.Dir == "" || b.Seed == 0) {
				return app.Usagef("--write and --read require --dir and --seed")
			}

			// As in IOR, giving both flags or neither runs both phases.
			b.NoWrite = read && !write
			b.NoRead = write && !read

			// The files of a run that only writes are kept for the later --read.
			b.Keep = b.Keep || b.NoRead
			return nil
		},
	}
	f := cmd.Flags()
	addClientFlags(f, &b.Config)
	f.StringVar(&b.Pattern, "pattern", "easy", "access `PATTERN`: easy, hard, random or mixed")
	f.Func("size", "total data `SIZE` across all clients (default 1GiB; overridden by --segments)",
		setPositiveSize(&b.Size))
	f.Func("transfer", "`SIZE` of each read or write", setPositiveSize(&b.Data.Transfer))
	f.Func("block", "`SIZE` of each client's contiguous block", setPositiveSize(&b.Data.Block))
	f.Int64Var(&b.Data.Segments, "segments", 0, "number of blocks per client")
	f.BoolVar(&b.Data.Shared, "shared", false, "use one shared file for all clients")
	f.BoolVar(&b.Data.Random, "random-order", false, "issue transfers in random order")
	f.BoolVar(&write, "write", false, "run only the write phase and keep the files")
	f.BoolVar(&read, "read", false, "only read the files of a --write run with the same --dir, --seed and sizes")
	f.BoolVar(&b.NoFsync, "no-fsync", false, "exclude fsync from the write time")
	return bindWorkload(a, cmd, &b, &b.Config)
}

func benchMDCommand(a *app.App) *cobra.Command {
	var b bench.MD
	cmd := &cobra.Command{
		Use:   "md",
		Short: "Measure metadata performance, like mdtest",
		Long: `Create, find, stat, read and delete many files from several processes. After the
create phase, each process operates on another process's files.

Patterns:
  easy  empty files, one directory per client
  hard  3,901-byte files in one shared directory
  hot   like easy, but stat each file 50 times, to measure the metadata cache`,
		Example: `  benchfs bench md --pattern easy --files 10000
  benchfs bench md --pattern hard --depth 64 --target /mnt/other`,
	}
	cmd.Flags().StringVar(&b.Pattern, "pattern", "easy", "workload `PATTERN`: easy, hard or hot")
	cmd.Flags().BoolVar(&b.Tree.Shared, "shared", false, "use one shared directory for all clients")
	return bindMD(a, cmd, &b)
}

func benchSmallCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "small",
		Short: "Measure small-file performance",
		Long: `Run the metadata benchmark on a tree that resembles source code: a few files per
directory, with sizes between 64 bytes and --bytes.`,
		Example: `  benchfs bench small --files 5000
  benchfs bench small --target /mnt/other --json`,
	}
	return bindMD(a, cmd, &bench.MD{Pattern: "small"})
}

func bindMD(a *app.App, cmd *cobra.Command, b *bench.MD) *cobra.Command {
	f := cmd.Flags()
	addClientFlags(f, &b.Config)
	f.IntVar(&b.Tree.Files, "files", 1000, "number of files per client")
	f.IntVar(&b.Tree.PerDir, "per-dir", 0, "number of files per directory (default: depends on the benchmark)")
	f.Func("bytes", "file `SIZE` (default: depends on the benchmark)", setSize(&b.Tree.Bytes))
	cmd.PreRunE = func(*cobra.Command, []string) error {
		// These values mean "use the pattern's default" to the workload, so they would be ignored silently.
		if b.Pattern != "easy" && (f.Changed("bytes") && b.Tree.Bytes == 0 || f.Changed("shared") && !b.Tree.Shared) {
			return app.Usagef("--bytes=0 and --shared=false require 'md --pattern easy'")
		}
		return nil
	}
	return bindWorkload(a, cmd, b, &b.Config)
}

func benchRPCCommand(a *app.App) *cobra.Command {
	b := bench.RPC{}
	cmd := &cobra.Command{
		Use:   "rpc",
		Short: "Measure RPC latency and throughput",
		Example: `  benchfs bench rpc
  benchfs bench rpc --from node0 --to node2 --json`,
	}
	f := cmd.Flags()
	f.StringVar(&b.From, "from", "", "source `NODE` (default: this process)")
	f.StringVar(&b.To, "to", "", "destination `NODE` (default: the first node)")
	f.IntVar(&b.Count, "count", 10_000, "number of small pings, at most 100000")
	return bindWorkload(a, cmd, &b, &b.Config)
}

func benchSuiteCommand(a *app.App) *cobra.Command {
	b := bench.Suite{}
	cmd := &cobra.Command{
		Use:   "suite",
		Short: "Run an IO500-style benchmark suite",
		Long: `Run the easy and hard patterns of 'bench io' and 'bench md'. As in IO500, the
scores are geometric means: bandwidth in GiB/s (excluding cached reads),
metadata in kIOPS, and an overall score that combines the two.`,
		Example: `  benchfs bench suite
  benchfs bench suite --size 4GiB --files 20000 --target /mnt/other`,
	}
	f := cmd.Flags()
	addClientFlags(f, &b.Config)
	f.Func("size", "data `SIZE` for the easy pattern (default 1GiB); hard uses a quarter", setPositiveSize(&b.Size))
	f.IntVar(&b.Files, "files", 1000, "number of files per client in each metadata test")
	return bindWorkload(a, cmd, &b, &b.Config)
}
