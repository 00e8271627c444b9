package admin

import (
	"context"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/cli/app"
)

// QuotaCommand returns 'benchfs quota'.
func QuotaCommand(a *app.App) *cobra.Command {
	return app.NewGroup("quota", "Set, list or remove the quotas of directories and users",
		"missing subcommand: set, list or remove", quotaSetCommand(a), quotaListCommand(a), quotaRemoveCommand(a))
}

const quotaUserUsage = "the `USER` (name or UID) instead of a directory; '*' is each user without a quota of their own"

func quotaSetCommand(a *app.App) *cobra.Command {
	var user, bytes string
	var limit admin.Usage
	cmd := &cobra.Command{
		Use:   "set {DIRECTORY | --user USER}",
		Short: "Limit the bytes and files of a directory tree or a user",
		Long: `Limit the bytes and files below a directory, or those that a user owns. The
command replaces the previous quota, so an omitted limit becomes unlimited.
DIRECTORY is a path from the root of the file system, without the mount point.

Bytes are file sizes, including holes and regardless of replication. Files
include directories and symbolic links. Quotas can be nested, follow their
directory when it is renamed, and are shown by 'df DIRECTORY'. Root is exempt
from user quotas, but not from directory quotas.`,
		Example: `  benchfs quota set --bytes 10T --files 5000000 /projects/climate
  benchfs quota set --bytes 50T --user alice
  benchfs quota set --bytes 1T --user '*'`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if bytes != "" {
				limit.Bytes, err = app.ParseSize(bytes)
				if err != nil {
					return err
				}
			}

			// Limits of zero would remove the quota. A user who forgets the flags, or means to forbid all writes,
			// must not get that.
			if limit.Files < 0 || limit == (admin.Usage{}) {
				return app.Usagef("give a positive --bytes or --files, or use 'benchfs quota remove'")
			}
			return setQuota(cmd.Context(), a, args, user, limit)
		},
	}
	cmd.Flags().StringVar(&bytes, "bytes", "", "limit on the total `SIZE`, such as 500G")
	cmd.Flags().Int64Var(&limit.Files, "files", 0, "limit on the `NUMBER` of files")
	cmd.Flags().StringVar(&user, "user", "", quotaUserUsage)
	return cmd
}

func quotaRemoveCommand(a *app.App) *cobra.Command {
	var user string
	cmd := &cobra.Command{
		Use:   "remove {DIRECTORY | --user USER}",
		Short: "Remove the quota of a directory tree or a user",
		Example: `  benchfs quota remove /projects/climate
  benchfs quota remove --user alice`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return setQuota(cmd.Context(), a, args, user, admin.Usage{})
		},
	}
	cmd.Flags().StringVar(&user, "user", "", quotaUserUsage)
	return cmd
}

// setQuota sets the quota of the directory in args, or of user.
func setQuota(ctx context.Context, a *app.App, args []string, user string, limit admin.Usage) error {
	// An empty directory name, as from an unset shell variable, is refused because SetDirQuota would take it for
	// the root, and so change the quota of the whole file system.
	hasDir := len(args) > 0
	hasUser := user != ""
	if hasDir == hasUser || hasDir && args[0] == "" {
		return app.Usagef("give either a directory or --user")
	}

	// "*" selects the default for all users, which is stored under a reserved UID. That number is refused as a
	// user, or a quota that was meant for one would apply to all.
	uid := admin.DefaultUser
	if user != "" && user != "*" {
		id, err := app.LookupUID(user)
		if err != nil || uint32(id) == admin.DefaultUser {
			return app.Usagef("unknown user %q; give the numeric ID", user)
		}
		uid = uint32(id)
	}
	c, err := a.DialLeader(ctx)
	if err != nil {
		return err
	}
	if user != "" {
		return admin.New(c).SetUserQuota(ctx, uid, limit)
	}

	// The leader counts a large tree in the background. That is no failure, but the usage is incomplete until it
	// has finished.
	counting, err := admin.New(c).SetDirQuota(ctx, args[0], limit)
	if counting {
		a.Warn("the quota is set, but the existing files are still being counted; see 'benchfs quota list'")
	}
	return err
}

func quotaListCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "list",
		Short: "List the quotas and their usage",
		Example: `  benchfs quota list
  benchfs quota list --json`,
		Args: cobra.NoArgs,
		RunE: a.WithAdmin(func(ctx context.Context, c *admin.Client, _ []string) error {
			all, err := c.ListQuotas(ctx)
			if err != nil {
				return err
			} else if a.JSON {
				return app.PrintJSON(a.Out, all)
			}

			// JSON has the exact numbers for scripts. The table rounds them, and shows a limit of 0, which means
			// none, as a dash.
			t := app.Table{Align: "-rrrr"}
			t.Add("QUOTA", "BYTES", "LIMIT", "FILES", "LIMIT")
			count := func(n int64) string { return strconv.FormatInt(n, 10) }
			for _, q := range all {
				t.Add(describeQuota(a, &q), bytesize.FormatShort(q.Used.Bytes),
					formatLimit(q.Limit.Bytes, bytesize.FormatShort),
					count(q.Used.Files), formatLimit(q.Limit.Files, count))
			}
			return t.Print(a.Out)
		}),
	}
	a.AddJSONFlag(cmd)
	return cmd
}

func describeQuota(a *app.App, q *admin.Quota) string {
	switch {
	case q.Counting:
		return a.Printable(q.Path) + " (counting)"
	case q.Path != "":
		return a.Printable(q.Path)
	case q.UID == admin.DefaultUser:
		return "user *"
	case q.Default:
		return "user " + app.UserName(q.UID) + " (default)"
	}
	return "user " + app.UserName(q.UID)
}

func formatLimit(n int64, format func(int64) string) string {
	if n == 0 {
		return "-"
	}
	return format(n)
}
