package files

import (
	"context"
	"errors"
	"fmt"
	"io/fs"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/filetree"
)

type mvCmd struct {
	*app.App
	policy string // force, interactive, no-clobber or ""
}

func mvCommand(a *app.App) *cobra.Command {
	v := &mvCmd{App: a}
	cmd := &cobra.Command{
		Use:   "mv SOURCE... DEST",
		Short: "Move or rename files",
		Example: `  benchfs mv /a /b
  benchfs mv /run1 /run2 /archive`,
		Args: cobra.MinimumNArgs(2),
		RunE: a.WithFS(v.run),
	}
	app.AddChoiceFlag(cmd, &v.policy, "force", "f", "overwrite without prompting (the default)")
	app.AddChoiceFlag(cmd, &v.policy, "interactive", "i", "prompt before overwriting")
	app.AddChoiceFlag(cmd, &v.policy, "no-clobber", "n", "do not overwrite existing files")
	return cmd
}

func (v *mvCmd) run(ctx context.Context, args []string) error {
	sources := args[:len(args)-1]
	dst := args[len(args)-1]
	into, err := checkDestination(v.Files, dst, len(sources) > 1)
	if err != nil {
		return err
	}
	for src, name := range destPaths(v.App, v.Files, sources, dst, into) {
		v.Report(v.move(ctx, src, name))
	}
	return nil
}

func (v *mvCmd) move(ctx context.Context, src, dst string) error {
	from, err := v.Files.Lstat(src)
	if err != nil {
		return err
	}
	if to, err := v.Files.Lstat(dst); err == nil {
		switch {
		case filetree.Attr(to).Ino == filetree.Attr(from).Ino: // rename(2) would do nothing
			return fmt.Errorf("%s and %s are the same file", filetree.Quote(src), filetree.Quote(dst))
		case v.policy == "no-clobber", v.policy == "interactive" && !v.Confirm(ctx, "replace "+filetree.Quote(dst)+"?"):
			return nil
		}
	} else if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return v.Files.Rename(src, dst)
}
