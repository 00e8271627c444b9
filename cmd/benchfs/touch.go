package main

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/filesync"
)

type touch struct {
	*app
	keep, link, access, change bool
	date, stamp, like          string

	atime, mtime time.Time // zero leaves one as it is
}

func touchCommand(a *app) *cobra.Command {
	v := &touch{app: a}
	cmd := &cobra.Command{
		Use:   "touch PATH...",
		Short: "Set the times of files, which are made when they do not exist",
		Example: `  benchfs touch /data/done
  benchfs touch -d 2026-01-31T12:00:00Z /data/report
  benchfs touch -r /data/a /data/b`,
		Args: cobra.MinimumNArgs(1),
		RunE: a.onFiles(v.run),
	}
	f := cmd.Flags()
	f.BoolVarP(&v.keep, "no-create", "c", false, "make no files")
	f.BoolVarP(&v.link, "no-dereference", "h", false, "set the times of symbolic links themselves")
	f.Bool("help", false, "help for touch")
	f.BoolVarP(&v.access, "access", "a", false, "set only the time of access")
	f.BoolVarP(&v.change, "modification", "m", false, "set only the time of modification")
	f.StringVarP(&v.date, "date", "d", "", "the time to set, such as 2026-01-31, 2026-01-31T12:00:00Z or @0 (default now)")
	f.StringVarP(&v.stamp, "stamp", "t", "", "the time to set, as [[CC]YY]MMDDhhmm[.ss]")
	f.StringVarP(&v.like, "reference", "r", "", "set the times that this file of the cluster has")
	cmd.MarkFlagsMutuallyExclusive("date", "stamp", "reference")
	return cmd
}

func (v *touch) run(_ context.Context, args []string) error {
	if err := v.times(); err != nil {
		return err
	}
	if v.access && !v.change {
		v.mtime = time.Time{}
	} else if v.change && !v.access {
		v.atime = time.Time{}
	}
	for _, name := range args {
		if err := v.touch(name); err != nil {
			v.report(err)
		}
	}
	return nil
}

// times finds out what to set.
func (v *touch) times() error {
	at, err := time.Now(), error(nil)
	switch {
	case v.date != "":
		at, err = parseTime(v.date)
	case v.stamp != "":
		at, err = parseStamp(v.stamp)
	case v.like != "":
		info, err := v.files.Stat(v.like)
		if err != nil {
			return err
		}
		v.atime, v.mtime = filesync.Attr(info).Atime.Time(), info.ModTime()
		return nil
	}
	v.atime, v.mtime = at, at
	return err
}

func (v *touch) touch(name string) error {
	set := v.files.Chtimes
	if v.link {
		set = v.files.Lchtimes
	}
	err := set(name, v.atime, v.mtime)
	switch {
	case !errors.Is(err, fs.ErrNotExist):
		return err
	case v.keep:
		return nil
	case v.link:
		return err
	}
	f, err := v.files.OpenFile(name, os.O_WRONLY|os.O_CREATE, 0o666&^v.umask)
	if at := (*fs.PathError)(nil); errors.As(err, &at) {
		return &fs.PathError{Op: "touch", Path: name, Err: at.Err}
	}
	if err == nil {
		err = f.Close()
	}
	if err == nil {
		err = set(name, v.atime, v.mtime)
	}
	return err
}

// parseTime reads a point in time, local unless it has a zone, or after @ the seconds since 1970.
func parseTime(s string) (time.Time, error) {
	if digits, ok := strings.CutPrefix(s, "@"); ok {
		if n, err := strconv.ParseInt(digits, 10, 64); err == nil {
			return time.Unix(n, 0), nil
		}
	}
	for _, layout := range []string{time.RFC3339Nano, "2006-01-02T15:04:05", "2006-01-02 15:04:05", "2006-01-02 15:04", time.DateOnly} {
		if t, err := time.ParseInLocation(layout, s, time.Local); err == nil {
			return t, nil
		}
	}
	return time.Time{}, usagef("%q is not a time, such as 2026-01-31, 2026-01-31T12:00:00Z or @0", s)
}

// parseStamp reads a local time as [[CC]YY]MMDDhhmm[.ss].
func parseStamp(s string) (time.Time, error) {
	digits, layout := s, "200601021504"
	switch minutes, _, _ := strings.Cut(s, "."); len(minutes) {
	case 8:
		digits = time.Now().Format("2006") + s
	case 10:
		layout = "0601021504"
	}
	if strings.Contains(s, ".") {
		layout += ".05"
	}
	t, err := time.ParseInLocation(layout, digits, time.Local)
	if err != nil {
		return t, usagef("%q is not a time as [[CC]YY]MMDDhhmm[.ss]", s)
	}
	return t, nil
}

type truncate struct {
	*app
	size string
	keep bool
}

func truncateCommand(a *app) *cobra.Command {
	v := &truncate{app: a}
	cmd := &cobra.Command{
		Use:   "truncate --size SIZE PATH...",
		Short: "Cut files, or extend them by a hole",
		Example: `  benchfs truncate -s 0 /data/log
  benchfs truncate -s +1G /data/image`,
		Args: cobra.MinimumNArgs(1),
		RunE: a.onFiles(v.run),
	}
	cmd.Flags().StringVarP(&v.size, "size", "s", "", "bytes, or 64K, 2GiB; with + or - in front, by how much the size changes")
	cmd.Flags().BoolVarP(&v.keep, "no-create", "c", false, "make no files")
	_ = cmd.MarkFlagRequired("size")
	return cmd
}

func (v *truncate) run(_ context.Context, args []string) error {
	n, err := parseSize(strings.TrimLeft(v.size, "+-"))
	if err != nil {
		return err
	}
	for _, name := range args {
		if err := v.truncate(name, n); err != nil {
			v.report(err)
		}
	}
	return nil
}

func (v *truncate) truncate(name string, n int64) error {
	flags := os.O_WRONLY | os.O_CREATE
	if v.keep {
		flags = os.O_WRONLY
	}
	f, err := v.files.OpenFile(name, flags, 0o666&^v.umask)
	if v.keep && errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	if c := v.size[0]; c == '+' || c == '-' {
		info, err := f.Stat()
		if err != nil {
			_ = f.Close()
			return err
		}
		if c == '-' {
			n = -n
		}
		n = max(info.Size()+n, 0)
	}
	err = f.Truncate(n)
	if e := f.Close(); err == nil {
		err = e
	}
	return err
}
