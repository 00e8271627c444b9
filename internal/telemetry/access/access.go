// Package access decides who may read and write metrics over HTTP without being a member of the cluster. A file says so, in the
// format that Prometheus' exporters have for it, with two keys more: bearer_tokens and roles.
package access

import (
	"bytes"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/exporter-toolkit/web"
	"go.uber.org/zap"
	"go.yaml.in/yaml/v2"
	"golang.org/x/crypto/bcrypt"
	"golang.org/x/time/rate"
)

// Role is what somebody may do.
type Role string

// Roles. Who is not named in the file may read.
const (
	Read  Role = "read"
	Write Role = "write" // and not read
	Admin Role = "admin" // everything, deletion included
)

// Access is what the file says. It is read again when it changes. Nil is valid, and lets everybody do everything.
type Access struct {
	path string
	log  *zap.Logger

	mu     sync.Mutex
	looked time.Time
	text   []byte
	now    *rules

	checking sync.Mutex // one password at a time, because each is meant to cost a processor 50 ms
}

// rules are one version of the file.
type rules struct {
	web.Config `yaml:",inline"`
	Tokens     map[string]string `yaml:"bearer_tokens"` // the SHA-256 of each, by its bearer
	Roles      map[string]Role   `yaml:"roles"`

	limit *rate.Limiter // nil means none
	known sync.Map      // digests of names with right passwords
}

// Open reads the file. log hears of later versions that make no sense, while the last good one goes on.
func Open(path string, log *zap.Logger) (*Access, error) {
	a := &Access{path: path, log: log, looked: time.Now()}
	var err error
	if a.text, err = os.ReadFile(path); err != nil {
		return nil, err
	}
	a.now, err = parse(path, a.text)
	return a, err
}

func parse(path string, text []byte) (*rules, error) {
	r := &rules{Config: web.Config{
		TLSConfig: web.TLSConfig{MinVersion: tls.VersionTLS12, MaxVersion: tls.VersionTLS13}, HTTPConfig: web.HTTPConfig{HTTP2: true},
	}}
	if err := yaml.UnmarshalStrict(text, r); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	var errs []error
	for name, hash := range r.Users {
		if _, err := bcrypt.Cost([]byte(hash)); err != nil {
			errs = append(errs, fmt.Errorf("basic_auth_users: the password of %s is not hashed with bcrypt", name))
		}
	}
	for name, sum := range r.Tokens {
		if b, err := hex.DecodeString(sum); err != nil || len(b) != sha256.Size {
			errs = append(errs, fmt.Errorf("bearer_tokens: %s needs the SHA-256 of a token, in hexadecimal", name))
		}
	}
	for name, role := range r.Roles {
		if !slices.Contains([]Role{Read, Write, Admin}, role) {
			errs = append(errs, fmt.Errorf("roles: %s has %q, which is none of read, write and admin", name, role))
		}
	}
	if len(r.Users)+len(r.Tokens) == 0 && r.TLSConfig.ClientAuth != "RequireAndVerifyClientCert" { // also while somebody writes the file
		errs = append(errs, errors.New("nobody would have to prove who he is: it needs basic_auth_users, bearer_tokens or client_auth_type: RequireAndVerifyClientCert"))
	}
	r.TLSConfig.SetDirectory(filepath.Dir(path))
	if r.TLSConfig.IsEnabled() {
		_, err := web.ConfigToTLSConfig(&r.TLSConfig)
		errs = append(errs, err)
	}
	if l := r.RateLimiterConfig; l.Interval > 0 {
		r.limit = rate.NewLimiter(rate.Every(l.Interval), l.Burst)
	}
	if err := errors.Join(errs...); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return r, nil
}

// current returns the newest version that makes sense. The file is looked at once a second at most.
func (a *Access) current() *rules {
	a.mu.Lock()
	defer a.mu.Unlock()
	if time.Since(a.looked) < time.Second {
		return a.now
	}
	a.looked = time.Now()
	text, err := os.ReadFile(a.path)
	if bytes.Equal(text, a.text) {
		return a.now
	}
	a.text = text
	var next *rules
	if err == nil {
		next, err = parse(a.path, text)
	}
	if err == nil && next.TLSConfig.IsEnabled() != a.now.TLSConfig.IsEnabled() {
		err = fmt.Errorf("%s: TLS is turned on or off by a restart only", a.path)
	}
	if err != nil {
		a.log.Error("the old rules for access go on", zap.Error(err))
		return a.now
	}
	a.now = next
	return a.now
}

// Files returns the other files that the file names.
func (a *Access) Files() []string {
	t := a.current().TLSConfig
	return []string{t.TLSCertPath, t.TLSKeyPath, t.ClientCAs}
}

// Encrypted reports whether the file asks for TLS.
func (a *Access) Encrypted() bool { return a != nil && a.current().TLSConfig.IsEnabled() }

// TLS returns the settings of a server, or nil when the file asks for none. They follow the file.
func (a *Access) TLS() *tls.Config {
	if !a.Encrypted() {
		return nil
	}
	return &tls.Config{MinVersion: tls.VersionTLS12, GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
		r := a.current()
		c, err := web.ConfigToTLSConfig(&r.TLSConfig)
		if err != nil {
			return nil, err
		}
		if allowed := c.VerifyPeerCertificate; allowed != nil {
			// That check takes a certificate for granted, and would not be made when a session is resumed.
			c.VerifyPeerCertificate = nil
			c.VerifyConnection = func(s tls.ConnectionState) error {
				if len(s.PeerCertificates) == 0 {
					return nil // client_auth_type allows that
				}
				return allowed([][]byte{s.PeerCertificates[0].Raw}, s.VerifiedChains)
			}
		}
		c.NextProtos = []string{"http/1.1"}
		if r.HTTPConfig.HTTP2 {
			c.NextProtos = []string{"h2", "http/1.1"}
		}
		return c, nil
	}}
}

// Expires returns when the server's certificate ends; the zero time without one.
func (a *Access) Expires() time.Time {
	c := a.TLS()
	if c == nil {
		return time.Time{}
	}
	c, err := c.GetConfigForClient(nil)
	if err != nil {
		return time.Time{}
	}
	own, err := c.GetCertificate(nil)
	if err != nil {
		return time.Time{}
	}
	return own.Leaf.NotAfter
}

// names returns whom a certificate was made for.
func names(c *x509.Certificate) []string {
	all := slices.Concat([]string{c.Subject.CommonName}, c.DNSNames, c.EmailAddresses)
	for _, ip := range c.IPAddresses {
		all = append(all, ip.String())
	}
	for _, uri := range c.URIs {
		all = append(all, uri.String())
	}
	return all
}
