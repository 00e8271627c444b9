package files

import (
	"context"
	"io/fs"
	"os/user"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/cli/app"
)

type chownCmd struct {
	*app.App
	recursive, noDereference bool
}

func chownCommand(a *app.App) *cobra.Command {
	v := &chownCmd{App: a}
	cmd := &cobra.Command{
		Use:   "chown [OWNER][:GROUP] PATH...",
		Short: "Change file owner and group",
		Long: `Change the owner, the group or both. OWNER and GROUP are numeric IDs or names
resolved on this host. "OWNER:" also sets the group to the owner's login group.`,
		Example: `  benchfs chown alice:staff /home/alice
  benchfs chown -R :1000 /shared`,
		Args: cobra.MinimumNArgs(2),
		RunE: a.WithFS(v.run),
	}
	cmd.Flags().BoolVarP(&v.recursive, "recursive", "R", false, "operate recursively, without following symbolic links")
	cmd.Flags().BoolVarP(&v.noDereference, "no-dereference", "h", false,
		"change symbolic links instead of their targets")
	cmd.Flags().Bool("help", false, "help for chown")
	return cmd
}

func (v *chownCmd) run(_ context.Context, args []string) error {
	uid, gid, err := parseOwner(args[0])
	if err != nil {
		return err
	}
	change := v.Files.Chown
	if v.recursive || v.noDereference {
		change = v.Files.Lchown
	}
	if v.noDereference && !v.recursive { // skip Stat, which fails on dangling symlinks
		for _, name := range args[1:] {
			v.Report(change(name, uid, gid))
		}
		return nil
	}
	visit := func(name string, _ fs.FileInfo) error { return change(name, uid, gid) }
	return forEachFile(v.App, args[1:], v.recursive, visit)
}

// parseOwner parses "owner", "owner:group", "owner:" or ":group". An omitted ID is -1.
func parseOwner(text string) (uid, gid int, err error) {
	owner, group, both := strings.Cut(text, ":")

	// chown(2) leaves an ID of -1 unchanged.
	uid = -1
	gid = -1
	if owner != "" {
		uid, err = app.LookupUID(owner)
		if err != nil {
			return 0, 0, app.Usagef("unknown user %q", owner)
		}
	}
	switch {
	case group != "":
		gid, err = app.LookupGID(group)
		if err != nil {
			return 0, 0, app.Usagef("unknown group %q", group)
		}
	case both && owner != "":
		// As in chown(1), a colon without a group selects the owner's login group. That needs an account on this
		// host, even for a numeric owner.
		u, err := user.LookupId(strconv.Itoa(uid))
		if err != nil {
			return 0, 0, app.Usagef("cannot determine the login group of user %q", owner)
		}
		gid, err = strconv.Atoi(u.Gid)
		return uid, gid, err
	}
	return uid, gid, nil
}
