package files

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/job/filetree"
)

type touchCmd struct {
	*app.App
	noCreate, noDereference, access, modification bool
	date, stamp, reference                        string

	atime, mtime time.Time // zero means unchanged
}

func touchCommand(a *app.App) *cobra.Command {
	v := &touchCmd{App: a}
	cmd := &cobra.Command{
		Use:   "touch PATH...",
		Short: "Update timestamps or create empty files",
		Example: `  benchfs touch /data/done
  benchfs touch -d 2026-01-31T12:00:00Z /data/report
  benchfs touch -r /data/a /data/b`,
		Args: cobra.MinimumNArgs(1),
		RunE: a.WithFS(v.run),
	}
	f := cmd.Flags()
	f.BoolVarP(&v.noCreate, "no-create", "c", false, "do not create missing files")
	f.BoolVarP(&v.noDereference, "no-dereference", "h", false, "change symbolic links instead of their targets")
	f.Bool("help", false, "help for touch")
	f.BoolVarP(&v.access, "access", "a", false, "change only the access time")
	f.BoolVarP(&v.modification, "modification", "m", false, "change only the modification time")
	f.StringVarP(&v.date, "date", "d", "", "use `TIME` instead of now, such as 2026-01-31, 2026-01-31T12:00:00Z or @0")
	f.StringVarP(&v.stamp, "stamp", "t", "", "use `STAMP` instead of now, in the format [[CC]YY]MMDDhhmm[.ss]")
	f.StringVarP(&v.reference, "reference", "r", "", "use the timestamps of the cluster file `PATH`")
	cmd.MarkFlagsMutuallyExclusive("date", "stamp", "reference")
	return cmd
}

func (v *touchCmd) run(_ context.Context, args []string) error {
	if err := v.resolveTimes(); err != nil {
		return err
	}
	if v.access && !v.modification {
		v.mtime = time.Time{}
	} else if v.modification && !v.access {
		v.atime = time.Time{}
	}
	for _, name := range args {
		v.Report(v.touch(name))
	}
	return nil
}

// resolveTimes sets v.atime and v.mtime from the flags.
func (v *touchCmd) resolveTimes() error {
	at := time.Now()
	var err error
	switch {
	case v.date != "":
		at, err = parseTime(v.date)
	case v.stamp != "":
		at, err = parseStamp(v.stamp)
	case v.reference != "":
		info, err := v.Files.Stat(v.reference)
		if err != nil {
			return err
		}
		v.atime = filetree.Attr(info).Atime.Time()
		v.mtime = info.ModTime()
		return nil
	}
	v.atime = at
	v.mtime = at
	return err
}

func (v *touchCmd) touch(name string) error {
	set := v.Files.Chtimes
	if v.noDereference {
		set = v.Files.Lchtimes
	}

	// Setting the times comes first, since that also works on directories and on files that the owner cannot open
	// for writing.
	err := set(name, v.atime, v.mtime)

	// As in GNU touch, neither -c nor -h creates a missing file, but only -c is silent about it.
	switch {
	case !errors.Is(err, fs.ErrNotExist):
		return err
	case v.noCreate:
		return nil
	case v.noDereference:
		return err
	}

	// Without O_EXCL and O_TRUNC, a file that another client has just created is neither an error nor emptied. A
	// failure is reported as "touch", since the user has not asked to open anything.
	f, err := v.Files.OpenFile(name, os.O_WRONLY|os.O_CREATE, 0o666&^v.Umask)
	if at := (*fs.PathError)(nil); errors.As(err, &at) {
		return &fs.PathError{Op: "touch", Path: name, Err: at.Err}
	} else if err != nil {
		return err
	}
	if err := f.Close(); err != nil {
		return err
	}

	// The new file has the time of its creation, but -d, -t or -r may ask for another.
	return set(name, v.atime, v.mtime)
}

// parseTime parses a timestamp or "@" followed by Unix seconds. The default time zone is local.
func parseTime(s string) (time.Time, error) {
	if digits, ok := strings.CutPrefix(s, "@"); ok {
		if n, err := strconv.ParseInt(digits, 10, 64); err == nil {
			return time.Unix(n, 0), nil
		}
	}
	layouts := []string{time.RFC3339Nano, "2006-01-02T15:04:05", time.DateTime, "2006-01-02 15:04", time.DateOnly}
	for _, layout := range layouts {
		if t, err := time.ParseInLocation(layout, s, time.Local); err == nil {
			return t, nil
		}
	}
	return time.Time{}, app.Usagef("invalid time %q (examples: 2026-01-31, 2026-01-31T12:00:00Z, @0)", s)
}

// parseStamp parses a local time in the format [[CC]YY]MMDDhhmm[.ss].
func parseStamp(s string) (time.Time, error) {
	digits := s
	layout := "200601021504"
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
		return t, app.Usagef("invalid timestamp %q: expected [[CC]YY]MMDDhhmm[.ss]", s)
	}
	return t, nil
}

type truncateCmd struct {
	*app.App
	size     string
	noCreate bool
}

func truncateCommand(a *app.App) *cobra.Command {
	v := &truncateCmd{App: a}
	cmd := &cobra.Command{
		Use:   "truncate --size SIZE PATH...",
		Short: "Shrink or extend files to a given size",
		Example: `  benchfs truncate -s 0 /data/log
  benchfs truncate -s +1G /data/image`,
		Args: cobra.MinimumNArgs(1),
		RunE: a.WithFS(v.run),
	}
	cmd.Flags().StringVarP(&v.size, "size", "s", "",
		"new `SIZE`, such as 64K or 2GiB; prefix with + or - for a relative change")
	cmd.Flags().BoolVarP(&v.noCreate, "no-create", "c", false, "do not create missing files")
	_ = cmd.MarkFlagRequired("size")
	return cmd
}

func (v *truncateCmd) run(_ context.Context, args []string) error {
	sign, n, err := parseSignedSize(v.size)
	if err != nil {
		return err
	}
	for _, name := range args {
		v.Report(v.truncate(name, sign, n))
	}
	return nil
}

// truncate sets the size of a file to n if sign is 0, and otherwise grows (1) or shrinks (-1) it by n.
func (v *truncateCmd) truncate(name string, sign int, n int64) error {
	// As in truncate(1), a missing file is created, or with -c skipped without an error.
	flags := os.O_WRONLY | os.O_CREATE
	if v.noCreate {
		flags = os.O_WRONLY
	}
	f, err := v.Files.OpenFile(name, flags, 0o666&^v.Umask)
	if v.noCreate && errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}

	// The size is read through the handle, so that it is that of the file to be truncated even if the name has been
	// replaced. As in truncate(1), shrinking by more than the size leaves an empty file.
	if sign != 0 {
		info, err := f.Stat()
		if err != nil {
			_ = f.Close()
			return err
		}
		n = max(info.Size()+int64(sign)*n, 0)
	}

	// After a failure, that error is the one to report, so the result of Close counts only on success.
	if err := f.Truncate(n); err != nil {
		_ = f.Close()
		return err
	}
	return f.Close()
}
