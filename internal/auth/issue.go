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
	minSecret      = 16 // bytes
)

// Role is what a certificate is good for.
type Role int

// Roles.
const (
	Client Role = iota // use the cluster
	Node               // be one of its nodes, and use it
)

// Authority signs certificates.
type Authority struct {
	cert *x509.Certificate
	key  crypto.Signer
}

// NewAuthority makes an authority and writes ca.pem and ca.key in dir, where there must be none yet. The key can make new nodes and
// clients: keep it off the cluster.
func NewAuthority(dir string) (*Authority, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	c := template("BenchFS authority", time.Now().AddDate(authorityYears, 0, 0))
	c.IsCA, c.KeyUsage = true, x509.KeyUsageCertSign
	der, err := x509.CreateCertificate(rand.Reader, c, c, key.Public(), key)
	if err != nil {
		return nil, err
	}
	if c, err = x509.ParseCertificate(der); err != nil {
		return nil, err
	}
	return &Authority{c, key}, write(dir, "ca", der, key)
}

// LoadAuthority reads what [NewAuthority] has written.
func LoadAuthority(dir string) (*Authority, error) {
	pair, err := tls.LoadX509KeyPair(filepath.Join(dir, "ca.pem"), filepath.Join(dir, "ca.key"))
	if err != nil {
		return nil, err
	}
	return &Authority{pair.Leaf, pair.PrivateKey.(crypto.Signer)}, nil
}

// Issue signs a certificate for a name and writes NAME.pem and NAME.key in dir. hosts are names and addresses that other programs, such as
// browsers, reach a node at; BenchFS itself needs none.
func (a *Authority) Issue(dir, name string, r Role, hosts []string, valid time.Duration) error {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	der, err := a.sign(name, r, hosts, time.Now().Add(valid), key)
	if err != nil {
		return err
	}
	return write(dir, name, der, key)
}

func (a *Authority) sign(name string, r Role, hosts []string, until time.Time, key crypto.Signer) ([]byte, error) {
	c := template(name, until)
	c.KeyUsage, c.ExtKeyUsage = x509.KeyUsageDigitalSignature, []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	if r == Node {
		c.ExtKeyUsage = append(c.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
		c.DNSNames = []string{nodeName}
	} else if len(hosts) == 0 && !strings.ContainsFunc(name, func(r rune) bool { return r <= ' ' || r > '~' }) {
		c.DNSNames = []string{name} // for lists of allowed names, which do not look at the subject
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

func template(name string, until time.Time) *x509.Certificate {
	serial, _ := rand.Int(rand.Reader, new(big.Int).Lsh(big.NewInt(1), 120)) // never fails
	return &x509.Certificate{
		SerialNumber: serial, Subject: pkix.Name{CommonName: name}, BasicConstraintsValid: true,
		NotBefore: time.Now().Add(-time.Hour), NotAfter: until, // clocks differ
	}
}

// write makes NAME.pem and NAME.key. It replaces nothing.
func write(dir, name string, der []byte, key crypto.Signer) error {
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

// fromSecret makes an authority that follows from the secret alone, and a new certificate signed by it. So whoever knows the secret
// trusts all others who do, and nobody else can pass.
func fromSecret(file string) (*material, error) {
	secret, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	if secret = bytes.TrimSpace(secret); len(secret) < minSecret {
		return nil, fmt.Errorf("%s: a secret of %d bytes is too short, it needs %d", file, len(secret), minSecret)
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
	_, own, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, err
	}
	a := &Authority{c, key}
	if der, err = a.sign("member", Node, nil, c.NotAfter, own); err != nil {
		return nil, err
	}
	roots := x509.NewCertPool()
	roots.AddCert(c)
	return &material{tls.Certificate{Certificate: [][]byte{der}, PrivateKey: own}, roots}, nil
}
