package rclone

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"net"
	"os"
	"time"

	"golang.org/x/sys/unix"
)

// newIdentity returns a key and a certificate that both sides of a connection present and require: as the client's
// configuration, and as a PEM file for the server. The file has no name, so that a kill leaves nothing behind.
func newIdentity() (*tls.Config, *os.File, error) {
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		return nil, nil, err
	}
	key, err := x509.MarshalPKCS8PrivateKey(private)
	if err != nil {
		return nil, nil, err
	}

	// The key ends with the server, so the certificate need not expire, whatever the clock does.
	template := &x509.Certificate{
		Subject:     pkix.Name{CommonName: user},
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		NotBefore:   time.Unix(0, 0),
		NotAfter:    time.Date(9999, time.December, 31, 0, 0, 0, 0, time.UTC),
	}
	cert, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	if err != nil {
		return nil, nil, err
	}
	text := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert})
	text = append(text, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...)

	config := &tls.Config{
		Certificates: []tls.Certificate{{Certificate: [][]byte{cert}, PrivateKey: private}},
		RootCAs:      x509.NewCertPool(),
	}
	config.RootCAs.AppendCertsFromPEM(text)

	fd, err := unix.MemfdCreate("rclone-identity", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, nil, os.NewSyscallError("memfd_create", err)
	}
	file := os.NewFile(uintptr(fd), "rclone-identity")
	if _, err := file.Write(text); err != nil {
		return nil, nil, errors.Join(err, file.Close())
	}
	return config, file, nil
}
