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
	"io/fs"
	"math/big"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

const (
	// authorityYears is longer than a cluster's life, since all certificates expire with their CA.
	authorityYears = 10

	// minSecretBytes allows for 128 bits. Anyone who can connect receives a certificate against which to test
	// guesses.
	minSecretBytes = 16
)

// SecretName is the name of the shared secret in the directory of a cluster.
const SecretName = "secret"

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
	a, err := selfSign(c, key)
	if err != nil {
		return nil, err
	}
	return a, writeKeyPair(dir, "ca", a.cert.Raw, key)
}

// selfSign turns a template into a root CA.
func selfSign(c *x509.Certificate, key crypto.Signer) (*Authority, error) {
	c.IsCA = true
	c.BasicConstraintsValid = true
	c.KeyUsage = x509.KeyUsageCertSign
	der, err := x509.CreateCertificate(rand.Reader, c, c, key.Public(), key)
	if err != nil {
		return nil, err
	}
	c, err = x509.ParseCertificate(der)
	return &Authority{c, key}, err
}

// LoadAuthority loads the CA that [NewAuthority] created in dir. If dir has a shared secret instead, it
// returns the CA that is derived from that, and writes its certificate to ca.pem. It refuses the secret of a job.
func LoadAuthority(dir string) (*Authority, error) {
	if _, err := os.Stat(filepath.Join(dir, "ca.key")); errors.Is(err, fs.ErrNotExist) {
		secret, err := readSecret(filepath.Join(dir, SecretName))
		if err != nil {
			return nil, err
		}
		if bytes.HasPrefix(secret, []byte(jobSecretPrefix)) {
			return nil, errJobSecret
		}

		a, err := expandSecret(secret)
		if err != nil {
			return nil, err
		}
		text := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: a.cert.Raw})
		return a, os.WriteFile(filepath.Join(dir, "ca.pem"), text, 0o644)
	}
	pair, err := tls.LoadX509KeyPair(filepath.Join(dir, "ca.pem"), filepath.Join(dir, "ca.key"))
	if err != nil {
		return nil, err
	}
	return &Authority{pair.Leaf, pair.PrivateKey.(crypto.Signer)}, nil
}

// Issue signs a certificate for id and writes NAME.pem and NAME.key to dir. hosts are additional subject
// alternative names, for third-party clients such as browsers. BenchFS itself needs none.
func (a *Authority) Issue(dir string, id Identity, hosts []string, validity time.Duration) error {
	if err := id.Validate(); err != nil {
		return err
	}
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	der, err := a.sign(id, hosts, time.Now().Add(validity), key)
	if err != nil {
		return err
	}
	return writeKeyPair(dir, id.Name, der, key)
}

// ReadCertificate returns the identity in a PEM certificate file. It fails unless a node with the same CA
// as t would accept that from a client, revocation aside.
func (t *Credentials) ReadCertificate(file string) (*Identity, error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	var der []byte
	for block, rest := pem.Decode(text); block != nil && block.Type == "CERTIFICATE"; block, rest = pem.Decode(rest) {
		der = append(der, block.Bytes...)
	}
	chain, err := x509.ParseCertificates(der)
	switch {
	case err != nil:
	case len(chain) == 0:
		err = errors.New("no PEM certificate found")
	// The CA's own certificate would pass verification, but identifies no client.
	case chain[0].IsCA:
		err = errors.New("this is the certificate of a CA, not of a client or node")
	default:
		err = t.verifyChain(chain, x509.ExtKeyUsageClientAuth)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	return readOwnIdentity(chain[0])
}

func readOwnIdentity(c *x509.Certificate) (*Identity, error) {
	return readIdentity(c, slices.Contains(c.ExtKeyUsage, x509.ExtKeyUsageServerAuth))
}

func (a *Authority) sign(id Identity, hosts []string, notAfter time.Time, key crypto.Signer) ([]byte, error) {
	name := id.Name
	uri, err := url.Parse(id.String())
	if err != nil {
		return nil, err
	}
	c := newTemplate(name, notAfter)
	c.URIs = []*url.URL{uri}
	c.KeyUsage = x509.KeyUsageDigitalSignature
	c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	if id.Role == Node {
		// Only nodes get this usage, so the holder of a client certificate cannot pose as a server.
		c.ExtKeyUsage = append(c.ExtKeyUsage, x509.ExtKeyUsageServerAuth)
		c.DNSNames = []string{nodeName}
	} else if len(hosts) == 0 && !strings.ContainsFunc(name, func(r rune) bool { return r <= ' ' || r > '~' }) {
		// Allowlists match SANs, not the subject, so a client without hosts gets its name as one. A DNS name must
		// be printable ASCII without spaces. Any other name still gets a certificate, whose URI carries the
		// identity.
		c.DNSNames = []string{name}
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

// GenerateSecret returns the content of a new secret file.
func GenerateSecret() string { return rand.Text() + rand.Text() + "\n" }

// jobSecretPrefix marks the secret of a job's own cluster, wherever it is copied.
const jobSecretPrefix = "benchfs-job-"

var errJobSecret = errors.New("this is the secret of a job, whose cluster cannot restrict a certificate; " +
	"to share files with other users, start a cluster with 'benchfs up'")

// GenerateJobSecret returns a secret for which [LoadAuthority] issues no certificates. Any client of a job's cluster
// can learn the secrets of the job's sources and destinations, and so read or forge their files. The restrictions of a
// certificate would not hold there.
func GenerateJobSecret() string { return jobSecretPrefix + rand.Text() + rand.Text() }

// CreateSecret writes a new shared secret to a file that only this user can read. It fails if the file
// exists.
func CreateSecret(file string) error {
	f, err := os.OpenFile(file, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	_, err = f.WriteString(GenerateSecret())
	return errors.Join(err, f.Sync(), f.Close())
}

// readSecret returns a shared secret without surrounding white space.
func readSecret(file string) ([]byte, error) {
	secret, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	secret = bytes.TrimSpace(secret)
	if len(secret) < minSecretBytes {
		return nil, fmt.Errorf("%s: secret is too short: %d bytes, need at least %d", file, len(secret), minSecretBytes)
	}
	return secret, nil
}

// expandSecret derives a CA deterministically from a shared secret (HKDF-SHA256, Ed25519).
func expandSecret(secret []byte) (*Authority, error) {
	seed, err := hkdf.Key(sha256.New, secret, nil, "benchfs cluster secret", ed25519.SeedSize)
	if err != nil {
		return nil, err
	}

	// Every holder of the secret must arrive at the same CA, so no field may depend on the time or on chance.
	return selfSign(&x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "BenchFS cluster secret"},
		NotBefore: time.Unix(0, 0), NotAfter: time.Unix(1<<33, 0), SubjectKeyId: []byte{1},
	}, ed25519.NewKeyFromSeed(seed))
}

// deriveFromSecret issues a fresh node certificate with the CA of a shared secret.
func deriveFromSecret(file string) (*keyMaterial, error) {
	secret, err := readSecret(file)
	if err != nil {
		return nil, err
	}
	a, err := expandSecret(secret)
	if err != nil {
		return nil, err
	}
	return a.issueNodeKeys()
}

// FromSecret is like [Open] for a shared secret that is in no file. The caller must have generated it at random.
func FromSecret(secret string) (*Credentials, error) {
	a, err := expandSecret([]byte(secret))
	if err != nil {
		return nil, err
	}
	keys, err := a.issueNodeKeys()
	if err != nil {
		return nil, err
	}
	// The digest of no files never changes, so these are never reloaded.
	return &Credentials{keys: keys, digest: Files{}.digest()}, nil
}

func (a *Authority) issueNodeKeys() (*keyMaterial, error) {
	_, leafKey, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, err
	}
	host, _ := os.Hostname() // the name is only informative
	id := Identity{Name: fmt.Sprintf("uid %d on %s", os.Getuid(), host), Role: Node}
	der, err := a.sign(id, nil, a.cert.NotAfter, leafKey)
	if err != nil {
		return nil, err
	}
	leaf, err := x509.ParseCertificate(der)
	roots := x509.NewCertPool()
	roots.AddCert(a.cert)
	return &keyMaterial{tls.Certificate{Certificate: [][]byte{der}, PrivateKey: leafKey, Leaf: leaf}, roots}, err
}
