package main

import (
	"context"
	"io"

	"github.com/spf13/cobra"
)

func catCommand(a *app) *cobra.Command {
	return &cobra.Command{
		Use:   "cat FILE...",
		Short: "Print file contents",
		Long:  "Concatenate files to standard output. When FILE is -, read standard input.",
		Example: `  benchfs cat /data/log
  echo header | benchfs cat - /data/table.csv`,
		Args: cobra.MinimumNArgs(1),
		RunE: a.withFS(a.cat),
	}
}

func (a *app) cat(ctx context.Context, args []string) error {
	for _, name := range args {
		if name == "-" {
			if _, err := io.Copy(a.out, a.stdinReader(ctx)); err != nil {
				return err
			}
			continue
		}
		f, err := a.files.Open(name)
		if err != nil {
			a.report(err)
			continue
		}
		_, err = io.Copy(a.out, f)
		_ = f.Close()
		if err != nil {
			a.report(err)
		}
	}
	return nil
}
