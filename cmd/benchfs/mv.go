package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/filesync"
)

type mv struct {
	*app
	mood string // force, interactive, no-clobber or ""
}

func mvCommand(a *app) *cobra.Command {
	v := &mv{app: a}
	cmd := &cobra.Command{
		Use:   "mv PATH... PATH",
		Short: "Move or rename files",
		Example: `  benchfs mv /a /b
  benchfs mv /run1 /run2 /archive`,
		Args: cobra.MinimumNArgs(2),
		RunE: a.onFiles(v.run),
	}
	lastOf(cmd, &v.mood, "force", "f", "replace files without asking, as is the default")
	lastOf(cmd, &v.mood, "interactive", "i", "ask before a file is replaced")
	lastOf(cmd, &v.mood, "no-clobber", "n", "replace no file")
	return cmd
}

func (v *mv) run(ctx context.Context, args []string) error {
	sources, dst := args[:len(args)-1], args[len(args)-1]
	into, err := destination(v.files, dst, len(sources) > 1)
	if err != nil {
		return err
	}
	for src, name := range v.names(v.files, sources, dst, into) {
		if err := v.move(ctx, src, name); err != nil {
			v.report(err)
		}
	}
	return nil
}

func (v *mv) move(ctx context.Context, src, dst string) error {
	from, err := v.files.Lstat(src)
	if err != nil {
		return err
	}
	if to, err := v.files.Lstat(dst); err == nil {
		switch {
		case filesync.Attr(to).Ino == filesync.Attr(from).Ino:
			return fmt.Errorf("%s and %s are the same file", filesync.Quote(src), filesync.Quote(dst)) // rename(2) would do nothing
		case v.mood == "no-clobber", v.mood == "interactive" && !v.confirm(ctx, "replace "+filesync.Quote(dst)+"?"):
			return nil
		}
	} else if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return v.files.Rename(src, dst)
}
