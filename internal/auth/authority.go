package auth

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"
)

const (
	authorityYears = 10
	minSecretBytes = 16 // bytes
)

// Role determines the extended key usage of a certificate.
type Role int

// Roles.
const (
	Client Role = iota // client authentication
	Node               // client and server authentication
)

// Authority is a certificate authority (CA).
type Authority struct {
	cert *x509.Certificate
	key  crypto.Signer
}

// NewAuthority creates a CA and writes ca.pem and ca.key to dir. It fails if they exist. The key
// can issue node and client certificates, so it should be stored outside the cluster.
func NewAuthority(dir string) (*Authority, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	c := newTemplate("BenchFS authority", time.Now().AddDate(authorityYears, 0, 0))
	c.IsCA, c.KeyUsage = true, x509.KeyUsageCertSign
	der, err := x509.CreateCertificate(rand.Reader, c, c, key.Public(), key)
	if err != nil {
		return nil, err
	}
	if c, err = x509.ParseCertificate(der); err != nil {
		return nil, err
	}
	return &Authority{c, key}, writeKeyPair(dir, "ca", der, key)
}

// LoadAuthority loads the CA that [NewAuthority] created in dir.
func LoadAuthority(dir string) (*Authority, error) {
	pair, err := tls.LoadX509KeyPair(filepath.Join(dir, "ca.pem"), filepath.Join(dir, "ca.key"))
	if err != nil {
		return nil, err
	}
	return &Authority{pair.Leaf, pair.PrivateKey.(crypto.Signer)}, nil
}

// Issue signs a certificate and writes NAME.pem and NAME.key to dir. hosts are additional subject
// alternative names, for third-party clients such as browsers. BenchFS itself needs none.
func (a *Authority) Issue(dir, name string, r Role, hosts []string, validity time.Duration) error {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	der, err := a.sign(name, r, hosts, time.Now().Add(validity), key)
	if err != nil {
		return err
	}
	return writeKeyPair(dir, name, der, key)
}

func (a *Authority) sign(name string, r Role, hosts []string, notAfter time.Time, key crypto.Signer) ([]byte, error) {
	c := newTemplate(name, notAfter)
	c.KeyUsage, c.ExtKeyUsage = x509.KeyUsageDigitalSignature, []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	if r == Node {
		c.ExtKeyUsage = append(c.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
		c.DNSNames = []string{nodeName}
	} else if len(hosts) == 0 && !strings.ContainsFunc(name, func(r rune) bool { return r <= ' ' || r > '~' }) {
		c.DNSNames = []string{name} // allowlists match SANs, not the subject
	}
	for _, h := range hosts {
		if ip := net.ParseIP(h); ip != nil {
			c.IPAddresses = append(c.IPAddresses, ip)
		} else {
			c.DNSNames = append(c.DNSNames, h)
		}
	}
	return x509.CreateCertificate(rand.Reader, c, a.cert, key.Public(), a.key)
}

func newTemplate(name string, notAfter time.Time) *x509.Certificate {
	serial, _ := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 120)) // never fails
	return &x509.Certificate{
		SerialNumber: serial, Subject: pkix.Name{CommonName: name}, BasicConstraintsValid: true,
		NotBefore: time.Now().Add(-time.Hour), NotAfter: notAfter, // tolerate clock skew
	}
}

// writeKeyPair creates NAME.pem and NAME.key. It never overwrites a file.
func writeKeyPair(dir, name string, der []byte, key crypto.Signer) error {
	secret, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return err
	}
	create := func(suffix, kind string, b []byte, perm os.FileMode) error {
		f, err := os.OpenFile(filepath.Join(dir, name+suffix), os.O_WRONLY|os.O_CREATE|os.O_EXCL, perm)
		if err != nil {
			return err
		}
		return errors.Join(pem.Encode(f, &pem.Block{Type: kind, Bytes: b}), f.Close())
	}
	if err := create(".key", "PRIVATE KEY", secret, 0o600); err != nil {
		return err
	}
	return create(".pem", "CERTIFICATE", der, 0o644)
}

// deriveFromSecret derives a CA deterministically from a shared secret (HKDF-SHA256, Ed25519) and
// issues a fresh certificate with it. Peers authenticate each other only if they share the secret.
func deriveFromSecret(file string) (*keyMaterial, error) {
	secret, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	if secret = bytes.TrimSpace(secret); len(secret) < minSecretBytes {
		return nil, fmt.Errorf("%s: secret is too short: %d bytes, need at least %d", file, len(secret), minSecretBytes)
	}
	seed, err := hkdf.Key(sha256.New, secret, nil, "benchfs cluster secret", ed25519.SeedSize)
	if err != nil {
		return nil, err
	}
	key := ed25519.NewKeyFromSeed(seed)
	c := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "BenchFS cluster secret"}, BasicConstraintsValid: true,
		NotBefore: time.Unix(0, 0), NotAfter: time.Unix(1<<33, 0), IsCA: true, KeyUsage: x509.KeyUsageCertSign, SubjectKeyId: []byte{1},
	}
	der, err := x509.CreateCertificate(nil, c, c, key.Public(), key)
	if err != nil {
		return nil, err
	}
	if c, err = x509.ParseCertificate(der); err != nil {
		return nil, err
	}
	_, leafKey, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, err
	}
	a := &Authority{c, key}
	if der, err = a.sign("member", Node, nil, c.NotAfter, leafKey); err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	roots.AddCert(c)
	return &keyMaterial{tls.Certificate{Certificate: [][]byte{der}, PrivateKey: leafKey}, roots}, nil
}
