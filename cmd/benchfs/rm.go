package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"strings"
	"syscall"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/filesync"
)

type rm struct {
	*app
	recursive, dir bool
	mood           string // force, interactive or ""
}

func rmCommand(a *app) *cobra.Command {
	v := &rm{app: a}
	cmd := &cobra.Command{
		Use:   "rm PATH...",
		Short: "Remove files, and with -r directories with all that is in them",
		Example: `  benchfs rm /data/old.csv
  benchfs rm -rf /scratch`,
		Args: func(cmd *cobra.Command, args []string) error {
			if v.mood == "force" {
				return nil // as coreutils: scripts may have nothing to remove
			}
			return cobra.MinimumNArgs(1)(cmd, args)
		},
		RunE: a.onFiles(v.run),
	}
	cmd.Flags().BoolVarP(&v.recursive, "recursive", "r", false, "remove directories and their contents")
	letterToo(cmd, "recursive", "R")
	cmd.Flags().BoolVarP(&v.dir, "dir", "d", false, "remove empty directories too")
	lastOf(cmd, &v.mood, "force", "f", "say nothing of files that do not exist")
	lastOf(cmd, &v.mood, "interactive", "i", "ask once for each PATH, with all that is below it")
	return cmd
}

func (v *rm) run(ctx context.Context, args []string) error {
	r := filesync.Remover{FS: v.files, Pool: filesync.NewPool(16), Report: v.report}
	defer v.progress(ctx, "rm", &r.Files, nil)()
	for _, name := range args {
		info, err := v.removable(name)
		switch {
		case v.mood == "force" && (errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENOTDIR)):
		case err != nil:
			v.report(err)
		case v.mood == "interactive" && !v.confirm(ctx, "remove "+filesync.Quote(name)+"?"):
		default:
			r.Remove(ctx, name, info.IsDir() && v.recursive)
		}
	}
	return ctx.Err()
}

// removable describes a file, or says why it is to stay before anything is removed. To remove "d/." or "d/.." would empty the
// directory and then fail, and so would "link/".
func (v *rm) removable(name string) (fs.FileInfo, error) {
	bare := strings.TrimRight(name, "/")
	if name != "" && bare == "" {
		return nil, errors.New("the root directory cannot be removed")
	}
	info, err := v.files.Lstat(bare)
	switch base := path.Base(bare); {
	case err != nil:
		return nil, err
	case base == "." || base == "..":
		return nil, fmt.Errorf("refusing to remove '.' or '..': leaving %s alone", filesync.Quote(name))
	case name != bare && !info.IsDir():
		return nil, &fs.PathError{Op: "remove", Path: name, Err: syscall.ENOTDIR}
	case info.IsDir() && !v.recursive && !v.dir:
		return nil, &fs.PathError{Op: "remove", Path: name, Err: syscall.EISDIR}
	}
	return info, nil
}

// confirm asks the user. No answer is a no.
func (a *app) confirm(ctx context.Context, question string) bool {
	if a.answers == nil {
		a.answers = bufio.NewReader(a.input(ctx))
	}
	fmt.Fprint(a.errs, "benchfs: ", question, " ")
	answer, _ := a.answers.ReadString('\n')
	return strings.HasPrefix(strings.ToLower(strings.TrimSpace(answer)), "y")
}

type rmdir struct {
	*app
	parents, full bool
}

func rmdirCommand(a *app) *cobra.Command {
	v := &rmdir{app: a}
	cmd := &cobra.Command{
		Use:   "rmdir PATH...",
		Short: "Remove empty directories",
		Example: `  benchfs rmdir /data/empty
  benchfs rmdir -p /data/2026/01`,
		Args: cobra.MinimumNArgs(1),
		RunE: a.onFiles(v.run),
	}
	cmd.Flags().BoolVarP(&v.parents, "parents", "p", false, "remove the directories above too, as far as PATH names them")
	cmd.Flags().BoolVar(&v.full, "ignore-fail-on-non-empty", false, "leave alone what is not empty, and say nothing")
	return cmd
}

func (v *rmdir) run(_ context.Context, args []string) error {
	for _, name := range args {
		err := v.remove(name)
		for v.parents && err == nil {
			if name = path.Dir(strings.TrimRight(name, "/")); name == "." || name == "/" {
				break
			}
			err = v.remove(name)
		}
		if err != nil && !(v.full && errors.Is(err, syscall.ENOTEMPTY)) {
			v.report(err)
		}
	}
	return nil
}

func (v *rmdir) remove(name string) error {
	info, err := v.files.Lstat(name)
	if err == nil && !info.IsDir() {
		err = &fs.PathError{Op: "remove", Path: name, Err: syscall.ENOTDIR}
	}
	if err != nil {
		return err
	}
	return v.files.Remove(name)
}
