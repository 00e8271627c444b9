package main

import (
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/auth"
)

const year = 365 * 24 * time.Hour

// known returns what this process proves itself with to a cluster.
var known = sync.OnceValues(func() (*auth.Trust, error) { return auth.Open(auth.FromEnv()) })

// httpClient returns a client for nodes' HTTP that protects its connections as t says.
func httpClient(t *auth.Trust, timeout time.Duration) *http.Client {
	return &http.Client{Timeout: timeout, Transport: &http.Transport{TLSClientConfig: t.Config(), Proxy: http.ProxyFromEnvironment, IdleConnTimeout: timeout}}
}

func tlsCommand(a *app) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "tls",
		Short: "Make certificates for nodes and clients",
		Long: `tls makes the certificates by which the nodes and clients of a cluster know each other. Nodes name theirs in the
configuration (network.tls_cert, tls_key, tls_ca), clients in BENCHFS_TLS_CERT, BENCHFS_TLS_KEY and BENCHFS_TLS_CA.`,
		Example: `  benchfs tls init certs --host node1.example.com --host 10.0.0.1
  benchfs tls issue certs alice
  benchfs tls issue certs node2 --node --host node2.example.com`,
	}
	cmd.AddCommand(tlsInitCommand(a), tlsIssueCommand(a))
	return cmd
}

func tlsInitCommand(a *app) *cobra.Command {
	var hosts []string
	var valid time.Duration
	cmd := &cobra.Command{
		Use:   "init DIR",
		Short: "Make an authority, a certificate for all nodes and one for clients",
		Long: `init makes in DIR an authority (ca.pem, ca.key), a certificate for nodes (node.pem, node.key) and one for clients (client.pem,
client.key). All nodes may share theirs. ca.key can make more of them: keep it away from the cluster.`,
		Example: `  benchfs tls init certs --host node1.example.com,node2.example.com`,
		Args:    cobra.ExactArgs(1),
		RunE: func(_ *cobra.Command, args []string) error {
			files, err := initTLS(args[0], hosts, valid)
			if err != nil {
				return err
			}
			_, err = fmt.Fprintf(a.out, `In the configuration of the nodes:
  [network]
  tls_cert = %q
  tls_key = %q
  tls_ca = %q
For clients:
  %s
`, files.node.Cert, files.node.Key, files.node.CA, files.exports())
			return err
		},
	}
	tlsFlags(cmd, &hosts, &valid)
	return cmd
}

func tlsIssueCommand(a *app) *cobra.Command {
	var hosts []string
	var valid time.Duration
	var node bool
	cmd := &cobra.Command{
		Use:     "issue DIR NAME",
		Short:   "Make one more certificate, for a client or a node",
		Long:    "issue has the authority in DIR sign a certificate, and writes NAME.pem and NAME.key there.",
		Example: "  benchfs tls issue certs alice --valid 720h",
		Args:    cobra.ExactArgs(2),
		RunE: func(_ *cobra.Command, args []string) error {
			if filepath.Base(args[1]) != args[1] || args[1] == "ca" {
				return usagef("%q cannot be the name of a certificate", args[1])
			}
			authority, err := auth.LoadAuthority(args[0])
			if err != nil {
				return err
			}
			role := auth.Client
			if node {
				role = auth.Node
			}
			return authority.Issue(args[0], args[1], role, hosts, valid)
		},
	}
	cmd.Flags().BoolVar(&node, "node", false, "for a node, not for a client")
	tlsFlags(cmd, &hosts, &valid)
	return cmd
}

func tlsFlags(cmd *cobra.Command, hosts *[]string, valid *time.Duration) {
	cmd.Flags().StringSliceVar(hosts, "host", nil, "name or address at which browsers and other programs reach the node")
	cmd.Flags().DurationVar(valid, "valid", 2*year, "how long it is good for")
}

// tlsFiles are what nodes and clients prove themselves with.
type tlsFiles struct{ node, client auth.Files }

func tlsFilesIn(dir string) tlsFiles {
	files := func(name string) auth.Files {
		return auth.Files{Cert: filepath.Join(dir, name+".pem"), Key: filepath.Join(dir, name+".key"), CA: filepath.Join(dir, "ca.pem")}
	}
	return tlsFiles{files("node"), files("client")}
}

// exports returns the shell's command that makes this process's children clients.
func (f tlsFiles) exports() string {
	return fmt.Sprintf("export BENCHFS_TLS_CERT=%s BENCHFS_TLS_KEY=%s BENCHFS_TLS_CA=%s", f.client.Cert, f.client.Key, f.client.CA)
}

// initTLS makes an authority and certificates in dir. Whatever else is said, they are good on this machine.
func initTLS(dir string, hosts []string, valid time.Duration) (tlsFiles, error) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return tlsFiles{}, err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return tlsFiles{}, err
	}
	authority, err := auth.NewAuthority(dir)
	if errors.Is(err, fs.ErrExist) {
		return tlsFiles{}, hinted{err, "'benchfs tls issue' makes more certificates of an authority that is there."}
	} else if err != nil {
		return tlsFiles{}, err
	}
	hosts = append(hosts, "localhost", "127.0.0.1", "::1")
	if err := errors.Join(authority.Issue(dir, "node", auth.Node, hosts, valid), authority.Issue(dir, "client", auth.Client, nil, valid)); err != nil {
		return tlsFiles{}, err
	}
	return tlsFilesIn(dir), nil
}
