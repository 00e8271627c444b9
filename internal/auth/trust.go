// Package auth decides who may talk to a cluster: whoever has a certificate that its authority has signed, or knows its secret.
// Everybody proves it to everybody, and nothing is sent in the clear.
package auth

import (
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"
)

// nodeName is in the certificates of nodes, so that nobody else can pass for one, whatever address it is reached at.
const nodeName = "node.benchfs"

// Files name what a process proves itself with: either the first three, in PEM, or Secret. The zero value means no protection.
type Files struct {
	Cert, Key string // of this process, with the certificates between it and the authority
	CA        string // whom others have to be signed by
	Secret    string // at least 16 bytes that only the cluster and its clients know
}

// None reports whether nothing is protected.
func (f Files) None() bool { return f == Files{} }

// Validate says what is missing.
func (f Files) Validate() error {
	pem := Files{Cert: f.Cert, Key: f.Key, CA: f.CA}
	switch {
	case f.Secret != "" && !pem.None():
		return errors.New("either a secret or certificates, not both")
	case !pem.None() && (f.Cert == "" || f.Key == "" || f.CA == ""):
		return errors.New("a certificate, its key and the authority's certificate belong together")
	}
	return nil
}

// Trust is what a process has loaded. Nil is valid and stands for no protection.
type Trust struct {
	files Files

	mu     sync.Mutex
	looked time.Time
	read   [sha256.Size]byte // what the files held
	fault  func(error)
	now    *material
}

// material is one version of it.
type material struct {
	leaf  tls.Certificate
	roots *x509.CertPool
}

// Open reads the files; it returns nil for the zero value. They are read again whenever they change. While what is there then makes no
// sense, the last good version goes on.
func Open(f Files) (*Trust, error) {
	if err := f.Validate(); err != nil || f.None() {
		return nil, err
	}
	t := &Trust{files: f, read: f.digest(), fault: func(error) {}}
	var err error
	t.now, err = f.load()
	return t, err
}

func (f Files) load() (*material, error) {
	if f.Secret != "" {
		return fromSecret(f.Secret)
	}
	leaf, err := tls.LoadX509KeyPair(f.Cert, f.Key)
	if err != nil {
		return nil, fmt.Errorf("certificate %s with key %s: %w", f.Cert, f.Key, err)
	}
	ca, err := os.ReadFile(f.CA)
	if err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	if !roots.AppendCertsFromPEM(ca) {
		return nil, fmt.Errorf("%s: no certificate in PEM", f.CA)
	}
	return &material{leaf, roots}, nil
}

// digest tells versions of the files apart.
func (f Files) digest() [sha256.Size]byte {
	var all []byte
	for _, name := range []string{f.Cert, f.Key, f.CA, f.Secret} {
		text, _ := os.ReadFile(name) // load tells why not
		all = append(all, text...)
	}
	return sha256.Sum256(all)
}

// OnFault has tell called once for each version of the files that makes no sense. It is to be called before t is used.
func (t *Trust) OnFault(tell func(error)) {
	if t != nil {
		t.fault = tell
	}
}

// current returns the newest version. The files are looked at once a second at most.
func (t *Trust) current() *material {
	t.mu.Lock()
	defer t.mu.Unlock()
	if time.Since(t.looked) < time.Second {
		return t.now
	}
	t.looked = time.Now()
	if read := t.files.digest(); read != t.read {
		t.read = read
		if m, err := t.files.load(); err != nil {
			t.fault(err)
		} else {
			t.now = m
		}
	}
	return t.now
}

// Config returns the settings for both ends of a connection, or nil.
func (t *Trust) Config() *tls.Config {
	if t == nil {
		return nil
	}
	return &tls.Config{
		MinVersion:           tls.VersionTLS13,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return &t.current().leaf, nil },
		// The library would check with the authorities of the time when the connection was configured. verify does it with today's.
		InsecureSkipVerify: true,
		VerifyConnection:   func(s tls.ConnectionState) error { return t.verify(s, x509.ExtKeyUsageServerAuth) },
		GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
			m := t.current()
			return &tls.Config{
				MinVersion: tls.VersionTLS13, Certificates: []tls.Certificate{m.leaf}, ClientAuth: tls.RequireAnyClientCert, NextProtos: []string{"http/1.1"},
				VerifyConnection: func(s tls.ConnectionState) error { return t.verify(s, x509.ExtKeyUsageClientAuth) },
			}, nil
		},
	}
}

// verify checks that our authority has signed the peer for this use, and that a server is one of the nodes or bears its host's name.
func (t *Trust) verify(s tls.ConnectionState, use x509.ExtKeyUsage) error {
	if len(s.PeerCertificates) == 0 {
		return errors.New("the peer has no certificate")
	}
	between := x509.NewCertPool()
	for _, c := range s.PeerCertificates[1:] {
		between.AddCert(c)
	}
	peer := s.PeerCertificates[0]
	_, err := peer.Verify(x509.VerifyOptions{Roots: t.current().roots, Intermediates: between, KeyUsages: []x509.ExtKeyUsage{use}})
	if err == nil && use == x509.ExtKeyUsageServerAuth && peer.VerifyHostname(nodeName) != nil {
		err = peer.VerifyHostname(s.ServerName)
	}
	return err
}

// URL returns the address of a node's HTTP API.
func (t *Trust) URL(addr string) string {
	if t == nil {
		return "http://" + addr
	}
	return "https://" + addr
}

// Expires returns when this process's certificate ends; the zero time without one.
func (t *Trust) Expires() time.Time {
	if t == nil || t.files.Secret != "" {
		return time.Time{}
	}
	return t.current().leaf.Leaf.NotAfter
}

// FromEnv returns the files that BENCHFS_TLS_CERT, BENCHFS_TLS_KEY, BENCHFS_TLS_CA and BENCHFS_SECRET_FILE name, as clients use them.
func FromEnv() Files {
	return Files{Cert: os.Getenv("BENCHFS_TLS_CERT"), Key: os.Getenv("BENCHFS_TLS_KEY"), CA: os.Getenv("BENCHFS_TLS_CA"), Secret: os.Getenv("BENCHFS_SECRET_FILE")}
}
