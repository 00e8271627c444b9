package config

import (
	"errors"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strconv"

	"github.com/benchfs/benchfs/internal/base/auth"
)

// deriveDefaults fills in the values that depend on other keys.
func (c *Config) deriveDefaults() {
	if c.Cluster.Durability == "replicated" { // the former name, which suggested replicas of file data
		c.Cluster.Durability = Durabilities[0]
	}

	n := &c.Network
	if isPublic(n.BindAddr) && !n.Insecure && n.CredentialFiles().Empty() {
		// Peers would each create a different secret, and reject each other. Validation refuses this address.
		if len(n.Peers) > 0 {
			return
		}
		n.SecretFile = c.ownSecretFile()

		// A browser cannot present the secret, and the owner should still be able to open the web UI.
		if !c.IsSet(&c.Metrics.LocalHTTP) {
			c.Metrics.LocalHTTP = true
		}
	}
	if !c.IsSet(&c.Metrics.HTTPAddr) && checkAddr(n.BindAddr, true) == nil {
		c.Metrics.HTTPAddr = deriveHTTPAddr(n.BindAddr)
	}
}

// deriveHTTPAddr returns the default of metrics.http_addr for a valid network.bind_addr. The host is the same, because
// other nodes push metrics to it. The port moves with the RPC port, so that several nodes can share an IP address. It
// wraps around within a range that needs no privilege, and that Linux does not use for outgoing connections.
func deriveHTTPAddr(bindAddr string) string {
	const (
		defaultRPCPort  = 50051
		defaultHTTPPort = 9180
		portRange       = 10000
	)
	host, text, _ := net.SplitHostPort(bindAddr)
	port, _ := strconv.Atoi(text)
	if port == 0 {
		return bindAddr // the kernel chooses both ports
	}
	offset := ((port-defaultRPCPort)%portRange + portRange) % portRange
	return net.JoinHostPort(host, strconv.Itoa(defaultHTTPPort+offset))
}

func (c *Config) ownSecretFile() string { return filepath.Join(c.Node.DataDir, auth.SecretName) }

// suggestCredentials returns the remedy for a node that needs credentials and has none configured.
func (c *Config) suggestCredentials() string {
	if _, err := os.Lstat(c.ownSecretFile()); err == nil && len(c.Network.Peers) > 0 {
		return "a node with peers does not use the secret that it has created unless you set network.secret_file = " +
			strconv.Quote(c.ownSecretFile()) + "; copy that file to each peer, and set secret_file there too"
	}
	return "set network.tls_cert, tls_key and tls_ca ('benchfs tls init' creates the files) or secret_file, " +
		"or set insecure = true"
}

// UsesOwnSecret reports whether the node's credential is the secret in its own data directory.
func (c *Config) UsesOwnSecret() bool { return c.Network.SecretFile == c.ownSecretFile() }

// NeedsNewSecret reports whether the daemon has to create network.secret_file when it starts. It does not matter
// whether that key was derived, so that the output of --print-config behaves like the original file.
func (c *Config) NeedsNewSecret() bool {
	if !c.UsesOwnSecret() || len(c.Network.Peers) > 0 {
		return false
	}
	_, err := os.Lstat(c.Network.SecretFile)
	return errors.Is(err, fs.ErrNotExist)
}

// FindCredentialFiles is like [Network.CredentialFiles], but omits a secret that the daemon has yet to create.
// It is for checks that run before the first start.
func (c *Config) FindCredentialFiles() auth.Files {
	if c.NeedsNewSecret() {
		return auth.Files{}
	}
	return c.Network.CredentialFiles()
}
