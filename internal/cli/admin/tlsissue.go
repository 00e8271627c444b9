package admin

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math"
	"os"
	"os/user"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/cli/app"
)

type issueCmd struct {
	*app.App
	id         auth.Identity
	role, user string
	groups     []uint
	node       bool
	hosts      []string
	valid      time.Duration
}

func tlsIssueCommand(a *app.App) *cobra.Command {
	v := &issueCmd{App: a}
	cmd := &cobra.Command{
		Use:   "issue DIR NAME",
		Short: "Issue a certificate with a role and restrictions",
		Long: `Issue a certificate and write it to DIR/NAME.pem and DIR/NAME.key. DIR is from
'benchfs tls init', or is that of a cluster from 'benchfs up'. The roles are:

  user   acts as one user, whatever its client claims
  host   a trusted mount host: acts as any user, and reads and writes metrics
  admin  also administers the cluster
  node   a member of the cluster

The servers enforce the role, --subdir, --read-only and --root-squash.`,
		Example: `  benchfs tls issue certs alice --user alice --valid 720h
  benchfs tls issue certs trainer --subdir /datasets --read-only
  benchfs tls issue certs login1 --root-squash
  benchfs tls issue certs node2 --role node --host node2.example.com`,
		Args: cobra.ExactArgs(2),
		RunE: func(_ *cobra.Command, args []string) error { return v.run(args[0], args[1]) },
	}

	// The restrictions become part of the signed certificate, so its holder cannot drop them, and the nodes need no
	// user database. --role has no fixed default, since that depends on --user.
	f := cmd.Flags()
	f.StringVar(&v.role, "role", "", "`ROLE`: user, host, admin or node (default: host, or user with --user)")
	f.StringVar(&v.user, "user", "", "bind the certificate to `USER`, a name or UID")
	f.UintSliceVar(&v.groups, "groups", nil,
		"the user's `GIDS`, primary first (default: those of the account on this host)")
	f.StringVar(&v.id.Dir, "subdir", "", "confine the holder to directory `PATH`, which it sees as the root")
	f.BoolVar(&v.id.ReadOnly, "read-only", false, "refuse all modifications")
	f.BoolVar(&v.id.RootSquash, "root-squash", false, "treat UID and GID 0 as nobody")
	f.BoolVar(&v.node, "node", false, "the same as --role node")
	cmd.MarkFlagsMutuallyExclusive("node", "role")
	addCertFlags(cmd, &v.hosts, &v.valid)
	return cmd
}

func (v *issueCmd) run(dir, name string) error {
	// The name becomes a file name, which must neither leave the directory nor collide with the CA's files.
	if filepath.Base(name) != name || name == "ca" {
		return app.Usagef("invalid certificate name %q", name)
	}
	v.id.Name = name
	if v.valid <= 0 {
		return app.Usagef("--valid must be positive")
	}
	if err := v.completeIdentity(); err != nil {
		return app.AsUsage(err)
	}

	// The printed paths must work from any directory.
	dir, err := filepath.Abs(dir)
	if err != nil {
		return err
	}
	if _, err := os.Stat(filepath.Join(dir, "tls", "ca.key")); err == nil { // from 'benchfs up --tls'
		dir = filepath.Join(dir, "tls")
	}
	authority, err := auth.LoadAuthority(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return app.WithHint(fmt.Errorf("%s has neither a CA nor a shared secret", dir),
			"Create a CA with 'benchfs tls init'.")
	} else if err != nil {
		return err
	}

	if err := authority.Issue(dir, v.id, v.hosts, v.valid); err != nil {
		return err
	}
	if v.id.Role == auth.Node {
		return nil // a node takes its files from its configuration, not from these variables
	}
	v.Printf("Created a certificate. Give %s the three files named below. This command makes a shell use them:\n  %s\n",
		name, FormatExport(certificateIn(dir, name)))
	return nil
}

// completeIdentity fills in v.id from the flags, and validates it.
func (v *issueCmd) completeIdentity() (err error) {
	// The roles that can administer the cluster are never a default.
	switch {
	case v.node:
		v.role = auth.Node.String()
	case v.role == "" && v.user != "":
		v.role = auth.User.String()
	case v.role == "":
		v.role = auth.Host.String()
	}
	v.id.Role, err = auth.ParseRole(v.role)
	if err != nil {
		return err
	}

	// The UID would otherwise stay 0, which is root's.
	if v.id.Role == auth.User && v.user == "" {
		return errors.New("the role user needs --user")
	}

	// Validate accepts only a clean path, but a trailing slash is no mistake.
	if v.id.Dir != "" {
		v.id.Dir = path.Clean(v.id.Dir)
	}

	// A GID that is too large must not wrap around to another group, such as root's. It is clamped to the one value
	// that Validate rejects.
	for _, gid := range v.groups {
		v.id.Groups = append(v.id.Groups, uint32(min(gid, math.MaxUint32)))
	}
	if v.user != "" {
		if err := v.lookUpUser(); err != nil {
			return fmt.Errorf("--user: %w", err)
		}
	}
	return v.id.Validate()
}

// lookUpUser sets the UID, and the groups unless they are given.
func (v *issueCmd) lookUpUser() error {
	// The host that keeps the CA may not know the user. With a numeric UID and --groups, it need not.
	find := user.Lookup
	uid, notNumber := strconv.ParseUint(v.user, 10, 32)
	v.id.UID = uint32(uid)
	if notNumber == nil {
		find = user.LookupId
		if len(v.groups) > 0 {
			return nil
		}
	}
	account, err := find(v.user)
	if err != nil {
		return fmt.Errorf("%w; give a UID and --groups", err)
	}
	groups, err := account.GroupIds()
	if err != nil {
		return err
	}

	// A certificate's first group is the primary one, but GroupIds returns it at any position.
	var ids []uint32
	others := slices.DeleteFunc(groups, func(g string) bool { return g == account.Gid })
	for _, text := range slices.Concat([]string{account.Uid, account.Gid}, others) {
		id, err := strconv.ParseUint(text, 10, 32)
		if err != nil {
			return err
		}
		ids = append(ids, uint32(id))
	}
	v.id.UID = ids[0]
	if len(v.groups) == 0 {
		v.id.Groups = ids[1:]
	}
	return nil
}

func tlsRevokeCommand(a *app.App) *cobra.Command {
	return &cobra.Command{
		Use:   "revoke FILE|SERIAL",
		Short: "Make the cluster reject a certificate",
		Long: `Revoke the certificate in FILE, or the one with a hexadecimal serial number.
All nodes close its connections and refuse new ones. This cannot be undone.`,
		Example: "  benchfs tls revoke certs/alice.pem\n  benchfs tls revoke 5f3c9a0e71b2d4486e0c1a77d3b2e9",
		Args:    cobra.ExactArgs(1),
		RunE: a.WithAdmin(func(ctx context.Context, c *admin.Client, args []string) error {
			cert, err := identifyCertificate(a, args[0])
			if err != nil {
				return err
			}
			return c.Revoke(ctx, cert)
		}),
	}
}

// identifyCertificate interprets the argument of 'tls revoke'. A file must be one that the cluster accepts,
// since revoking another would only appear to work.
func identifyCertificate(a *app.App, arg string) (admin.Certificate, error) {
	if _, err := os.Stat(arg); err != nil && !strings.ContainsAny(arg, "./") {
		return admin.Certificate{Serial: strings.ReplaceAll(arg, ":", "")}, nil
	}
	credentials, err := a.OpenCredentials()
	if err != nil {
		return admin.Certificate{}, err
	}
	if credentials == nil {
		return admin.Certificate{}, errors.New("the cluster does not authenticate its clients")
	}
	id, err := credentials.ReadCertificate(arg)
	if err != nil {
		return admin.Certificate{}, err
	}
	return admin.Certificate{Serial: id.Serial, Name: id.Name}, nil
}

func tlsRevokedCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "revoked",
		Short:   "List the revoked certificates",
		Example: "  benchfs tls revoked",
		Args:    cobra.NoArgs,
		RunE: a.WithAdmin(func(ctx context.Context, c *admin.Client, _ []string) error {
			all, err := c.ListRevoked(ctx)
			if err != nil {
				return err
			} else if a.JSON {
				return app.PrintJSON(a.Out, all)
			}
			t := app.Table{}
			for _, cert := range all {
				t.Add(cert.Serial, a.Printable(cert.Name))
			}
			return t.Print(a.Out)
		}),
	}
	a.AddJSONFlag(cmd)
	return cmd
}
