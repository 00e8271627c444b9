package admin

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/cli/app"
)

// Year is the unit of certificate lifetimes.
const Year = 365 * 24 * time.Hour

// TLSCommand returns 'benchfs tls'.
func TLSCommand(a *app.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "tls",
		Short: "Issue and revoke the certificates of nodes and clients",
		Long: `Generate certificates for mutual TLS between nodes and clients.

Configure nodes with network.tls_cert, tls_key and tls_ca, and clients with
BENCHFS_TLS_CERT, BENCHFS_TLS_KEY and BENCHFS_TLS_CA.`,
		Example: `  benchfs tls init certs --host node1.example.com --host 10.0.0.1
  benchfs tls issue certs alice --user alice
  benchfs tls revoke certs/alice.pem`,
	}
	cmd.AddCommand(tlsInitCommand(a), tlsIssueCommand(a), tlsRevokeCommand(a), tlsRevokedCommand(a))
	return cmd
}

func tlsInitCommand(a *app.App) *cobra.Command {
	var hosts []string
	var valid time.Duration
	cmd := &cobra.Command{
		Use:   "init DIR",
		Short: "Create a CA, a node certificate and a client certificate",
		Long: `Create a certificate authority (ca.pem, ca.key), a node certificate (node.pem,
node.key) and an administrator's certificate (client.pem, client.key) in DIR.
All nodes can share the node certificate.

Anyone with ca.key can issue certificates, so store it outside the cluster.`,
		Example: `  benchfs tls init certs --host node1.example.com,node2.example.com`,
		Args:    cobra.ExactArgs(1),
		RunE: func(_ *cobra.Command, args []string) error {
			if valid <= 0 {
				return app.Usagef("--valid must be positive")
			}

			// This needs no cluster, since the nodes cannot start without their certificates. The paths are
			// absolute, so that the printed settings work from any directory.
			files, err := InitTLS(args[0], hosts, valid)
			if err != nil {
				return err
			}
			_, err = fmt.Fprintf(a.Out, `Add to each node's configuration:
  [network]
  tls_cert = %q
  tls_key = %q
  tls_ca = %q
For clients:
  %s
`, files.Node.Cert, files.Node.Key, files.Node.CA, FormatExport(files.Client))
			return err
		},
	}
	addCertFlags(cmd, &hosts, &valid)
	return cmd
}

func addCertFlags(cmd *cobra.Command, hosts *[]string, valid *time.Duration) {
	cmd.Flags().StringSliceVar(hosts, "host", nil, "DNS names or IP addresses to add as subject alternative `NAMES`")
	cmd.Flags().DurationVar(valid, "valid", 2*Year, "certificate lifetime")
}

// tlsFiles holds the paths of the generated node and client credentials.
type tlsFiles struct{ Node, Client auth.Files }

func TLSFilesIn(dir string) tlsFiles {
	return tlsFiles{certificateIn(dir, "node"), certificateIn(dir, "client")}
}

func certificateIn(dir, name string) auth.Files {
	base := filepath.Join(dir, name)
	return auth.Files{Cert: base + ".pem", Key: base + ".key", CA: filepath.Join(dir, "ca.pem")}
}

// FormatExport returns a shell command that makes clients use f.
func FormatExport(f auth.Files) string {
	if f.Secret != "" {
		return "export BENCHFS_SECRET_FILE=" + f.Secret
	}
	return fmt.Sprintf("export BENCHFS_TLS_CERT=%s BENCHFS_TLS_KEY=%s BENCHFS_TLS_CA=%s", f.Cert, f.Key, f.CA)
}

// InitTLS creates a CA and certificates in dir. The node certificate always covers localhost.
func InitTLS(dir string, hosts []string, valid time.Duration) (tlsFiles, error) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return tlsFiles{}, err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return tlsFiles{}, err
	}
	authority, err := auth.NewAuthority(dir)
	if errors.Is(err, fs.ErrExist) {
		return tlsFiles{}, app.WithHint(err,
			"A CA already exists. Use 'benchfs tls issue' to create more certificates.")
	} else if err != nil {
		return tlsFiles{}, err
	}
	hosts = append(hosts, "localhost", "127.0.0.1", "::1")
	node := auth.Identity{Name: "node", Role: auth.Node}
	client := auth.Identity{Name: "client", Role: auth.Admin}
	err = errors.Join(authority.Issue(dir, node, hosts, valid), authority.Issue(dir, client, nil, valid))
	if err != nil {
		return tlsFiles{}, err
	}
	return TLSFilesIn(dir), nil
}
