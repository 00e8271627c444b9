package config

import (
	"cmp"
	"fmt"
	"os"
	"os/user"
	"regexp"
	"strconv"
	"strings"

	"github.com/benchfs/benchfs/internal/model/posix"
)

var ownerSyntax = regexp.MustCompile(`^([^:\s]+(:[^:\s]+)?)?$`)

// defaultRootOwner returns root for a systemd system service, and otherwise "", the daemon's user.
// A service account has no login, and its UID may belong to an unrelated user on client machines.
func defaultRootOwner() string {
	if strings.HasPrefix(os.Getenv("STATE_DIRECTORY"), "/var/lib/") {
		return "0:0"
	}
	return ""
}

// checkRoot validates syntax only: a node must still start after the account has been deleted.
func (c *Cluster) checkRoot(fail func(key, format string, args ...any)) {
	if !ownerSyntax.MatchString(c.RootOwner) {
		fail("cluster.root_owner", `%q is not "user" or "user:group"`, c.RootOwner)
	}
	if _, err := parseMode(c.RootMode); err != nil {
		fail("cluster.root_mode", "%v", err)
	}
}

// Root resolves the owner and permission bits of a new cluster's root directory. An empty RootOwner
// means the effective user and group of this process; a user without a group means that user's
// primary group. An empty RootMode means 0755. It returns an error if a name is unknown on this
// machine.
func (c *Cluster) Root() (uid, gid uint32, mode posix.Mode, err error) {
	uid, gid, err = lookupOwner(c.RootOwner)
	if err != nil {
		return 0, 0, 0, fmt.Errorf(`cluster.root_owner: %w (use a numeric "uid:gid" for accounts that are not local)`,
			err)
	}
	mode, err = parseMode(c.RootMode)
	if err != nil {
		return 0, 0, 0, fmt.Errorf("cluster.root_mode: %w", err)
	}
	return uid, gid, mode, nil
}

func parseMode(text string) (posix.Mode, error) {
	mode, err := strconv.ParseUint(cmp.Or(text, "0755"), 8, 12)
	if err != nil || mode == 0 {
		return 0, fmt.Errorf("%q is not an octal mode between 0001 and 7777", text)
	}
	return posix.Mode(mode), nil
}

func lookupOwner(owner string) (uid, gid uint32, err error) {
	if owner == "" {
		return uint32(os.Geteuid()), uint32(os.Getegid()), nil
	}

	// The user database is consulted only for what the text lacks: the ID of a name, or the primary group. A static
	// binary cannot see accounts in LDAP, so a numeric "uid:gid" has to work without any lookup.
	name, group, hasGroup := strings.Cut(owner, ":")
	uid, numeric := parseID(name)
	if !numeric || !hasGroup {
		lookup := user.Lookup
		if numeric {
			lookup = user.LookupId
		}
		u, err := lookup(name)
		if err != nil {
			return 0, 0, err
		}
		uid, _ = parseID(u.Uid) // always numeric on Linux
		if !hasGroup {
			group = u.Gid
		}
	}

	gid, numeric = parseID(group)
	if !numeric {
		g, err := user.LookupGroup(group)
		if err != nil {
			return 0, 0, err
		}
		gid, _ = parseID(g.Gid) // always numeric on Linux
	}
	return uid, gid, nil
}

// parseID parses a numeric user or group ID. It rejects the value that chown(2) reserves.
func parseID(text string) (uint32, bool) {
	id, err := strconv.ParseUint(text, 10, 32)
	return uint32(id), err == nil && uint32(id) != posix.KeepID
}
