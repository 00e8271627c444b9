package main

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/bench"
)

type benchIO struct {
	benchmark
	io                    bench.IO
	size, transfer, block string
	write, read           bool
}

func benchIOCommand(a *app) *cobra.Command {
	v := &benchIO{benchmark: benchmark{app: a}}
	cmd := &cobra.Command{
		Use:   "io",
		Short: "Write and read file data, as IOR does",
		Long: `io has several processes write files, read them from the disks, and read them twice more.

Patterns: easy, a file for each client in transfers of 4 MiB; hard, one file for all in records of 47,008 bytes that take
turns; random, 4 KiB at random places of a file for each client; mixed, the same with
three writes for seven reads. The flags named as IOR's change them.`,
		Example: `  benchfs bench io --pattern easy --size 1GiB --clients 2 --json
  benchfs bench io --pattern random --size 256M --target /mnt/other
  benchfs bench io --write --dir /kept --seed 7 && benchfs bench io --read --dir /kept --seed 7`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return v.run(cmd.Context()) },
	}
	f := cmd.Flags()
	v.flags(f)
	a.jsonFlag(cmd)
	f.StringVar(&v.io.Pattern, "pattern", "easy", "easy, hard, random or mixed")
	f.StringVar(&v.size, "size", "1GiB", "bytes of all clients together, unless --segments says otherwise")
	f.StringVar(&v.transfer, "transfer", "", "bytes of one read or write")
	f.StringVar(&v.block, "block", "", "bytes in a row of one client")
	f.Int64Var(&v.io.Data.Segments, "segments", 0, "blocks of each client")
	f.BoolVar(&v.io.Data.Shared, "shared", false, "one file for all clients")
	f.BoolVar(&v.io.Data.Random, "random-order", false, "transfers in a random order")
	f.BoolVar(&v.write, "write", false, "only write, and keep the files")
	f.BoolVar(&v.read, "read", false, "only read what --write has kept with the same --dir, --seed and shape")
	f.BoolVar(&v.io.NoFsync, "no-fsync", false, "do not count the time until written data survives a loss of power")
	return cmd
}

func (v *benchIO) run(ctx context.Context) error {
	if err := v.prepare(); err != nil {
		return err
	}
	for to, text := range map[*int64]string{&v.io.Size: v.size, &v.io.Data.Transfer: v.transfer, &v.io.Data.Block: v.block} {
		if text == "" {
			continue
		}
		n, err := parseSize(text)
		if err != nil {
			return err
		}
		*to = n
	}
	if (v.write || v.read) && (v.config.Dir == "" || v.config.Seed == 0) {
		return usagef("--write and --read need --dir and --seed, so that one finds what the other has written")
	}
	v.io.NoWrite, v.io.NoRead = v.read && !v.write, v.write && !v.read
	v.config.Keep = v.config.Keep || v.io.NoRead
	return v.carryOut(ctx, "io "+v.io.Pattern, func(c bench.Config) (*bench.Report, error) {
		v.io.Config = c
		return v.io.Run(ctx)
	})
}
