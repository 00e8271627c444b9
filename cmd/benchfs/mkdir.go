package main

import (
	"context"
	"io/fs"

	"github.com/spf13/cobra"
)

type mkdirCmd struct {
	*app
	parents bool
	mode    string
}

func mkdirCommand(a *app) *cobra.Command {
	v := &mkdirCmd{app: a}
	cmd := &cobra.Command{
		Use:   "mkdir PATH...",
		Short: "Create directories",
		Example: `  benchfs mkdir -p /data/2026/01
  benchfs mkdir -m 1777 /scratch`,
		Args: cobra.MinimumNArgs(1),
		RunE: a.withFS(v.run),
	}
	cmd.Flags().BoolVarP(&v.parents, "parents", "p", false, "create missing parents; no error if the directory exists")
	cmd.Flags().StringVarP(&v.mode, "mode", "m", "", "set the permissions to `MODE`, as in chmod")
	return cmd
}

func (v *mkdirCmd) run(_ context.Context, args []string) error {
	perm := fs.ModePerm &^ v.umask
	if v.mode != "" {
		change, err := parseMode(v.mode, v.umask)
		if err != nil {
			return err
		}
		perm = change(fs.ModePerm, true)
	}
	for _, name := range args {
		if err := v.createDir(name, perm); err != nil {
			v.report(err)
		}
	}
	return nil
}

func (v *mkdirCmd) createDir(name string, perm fs.FileMode) error {
	if !v.parents {
		return v.files.Mkdir(name, perm)
	}
	_, err := v.files.Stat(name)
	missing := err != nil
	err = v.files.MkdirAll(name, fs.ModePerm&^v.umask)
	if err == nil && missing && v.mode != "" {
		err = v.files.Chmod(name, perm) // --mode does not apply to parents
	}
	return err
}
