package tcp_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"io"
	"math/big"
	mathrand "math/rand/v2"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/tcp"
	"github.com/benchfs/benchfs/transport/transporttest"
)

// authority is a test certificate authority.
type authority struct {
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
}

// issue returns a certificate for 127.0.0.1, signed by a, or by itself if a is nil.
func (a *authority) issue(t *testing.T) (*authority, tls.Certificate) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	cert := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "test"}, NotAfter: time.Now().Add(time.Hour),
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, IsCA: a == nil, BasicConstraintsValid: true,
		KeyUsage: x509.KeyUsageDigitalSignature | x509.KeyUsageCertSign,
	}
	self := &authority{cert, key}
	if a == nil {
		a = self
	}
	der, err := x509.CreateCertificate(rand.Reader, cert, a.cert, key.Public(), a.key)
	if err != nil {
		t.Fatal(err)
	}
	self.cert, err = x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	return self, tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key}
}

// mutualTLS returns a mutual TLS configuration with a as the CA.
func (a *authority) mutualTLS(t *testing.T) *tls.Config {
	_, cert := a.issue(t)
	pool := x509.NewCertPool()
	pool.AddCert(a.cert)
	return &tls.Config{
		Certificates: []tls.Certificate{cert}, RootCAs: pool, ClientCAs: pool,
		ClientAuth: tls.RequireAndVerifyClientCert,
	}
}

func TestTLS(t *testing.T) {
	ca, _ := (*authority)(nil).issue(t)
	transporttest.Run(t, transporttest.Fixture{
		New: func(t *testing.T) (server, client transport.Transport) {
			return tcp.New(tcp.Config{TLS: ca.mutualTLS(t)}), tcp.New(tcp.Config{TLS: ca.mutualTLS(t)})
		},
		DialRaw:           func(addr string) (net.Conn, error) { return net.Dial("tcp", addr) },
		WriteTimeoutFatal: true,
	})
}

// TestUntrusted checks that clients with a missing or untrusted certificate are rejected.
func TestUntrusted(t *testing.T) {
	ca, _ := (*authority)(nil).issue(t)
	otherCA, _ := (*authority)(nil).issue(t)
	l, err := tcp.New(tcp.Config{TLS: ca.mutualTLS(t)}).Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	noCert := ca.mutualTLS(t)
	noCert.Certificates = nil
	for name, cfg := range map[string]*tls.Config{
		"plain": nil, "no certificate": noCert, "other authority": otherCA.mutualTLS(t),
	} {
		t.Run(name, func(t *testing.T) {
			dialled := make(chan error, 1)
			go func() {
				c, err := tcp.New(tcp.Config{TLS: cfg}).Dial(t.Context(), l.Addr())
				if err == nil {
					c.Close()
				}
				dialled <- err
			}()
			var refused *transport.Refusal
			if _, err := l.Accept(t.Context()); !errors.As(err, &refused) || !errors.Is(err, transport.ErrUntrusted) {
				t.Errorf("Accept = %v, want a refusal for %v", err, transport.ErrUntrusted)
			}
			if err := <-dialled; err == nil {
				t.Error("Dial succeeded")
			}
		})
	}
}

// Clients give up on ErrUntrusted, so a server that merely disconnects must not cause it.
func TestDisconnectIsNotDistrust(t *testing.T) {
	ca, _ := (*authority)(nil).issue(t)
	client := tcp.New(tcp.Config{TLS: ca.mutualTLS(t)})
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer ln.Close()
	go func() {
		if c, err := ln.Accept(); err == nil {
			c.Close()
		}
	}()
	if err := dialAndClose(t, client, ln.Addr().String()); !errors.Is(err, transport.ErrClosed) ||
		errors.Is(err, transport.ErrUntrusted) {
		t.Errorf("server that disconnects: Dial = %v, want %v", err, transport.ErrClosed)
	}
	plain, err := tcp.New(tcp.Config{}).Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer plain.Close()
	if err := dialAndClose(t, client, plain.Addr()); !errors.Is(err, transport.ErrUntrusted) {
		t.Errorf("server without TLS: Dial = %v, want %v", err, transport.ErrUntrusted)
	}
}

// A receiver that waits for more ciphertext than is left of a body would stall. The proxy cuts the stream at random
// places, and pauses so that the receiver runs dry there.
func TestLargeBodiesArriveInAnyPieces(t *testing.T) {
	ca, _ := (*authority)(nil).issue(t)
	network := tcp.New(tcp.Config{TLS: ca.mutualTLS(t)})
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	var running sync.WaitGroup
	defer running.Wait()
	l, err := network.Listen(t.Context(), "127.0.0.1:0")
	check(err)
	defer l.Close()
	proxy, err := net.Listen("tcp", "127.0.0.1:0")
	check(err)
	defer proxy.Close()
	back, err := net.Dial("tcp", l.Addr())
	check(err)
	defer back.Close()
	running.Go(func() {
		front, err := proxy.Accept()
		if err != nil {
			return
		}
		defer front.Close()
		running.Go(func() { _, _ = io.Copy(front, back) })
		for random := mathrand.New(mathrand.NewPCG(1, 0)); err == nil; time.Sleep(100 * time.Microsecond) {
			_, err = io.CopyN(back, front, random.Int64N(32<<10))
		}
	})
	client, err := network.Dial(t.Context(), proxy.Addr().String())
	check(err)
	defer client.Close()
	server, err := l.Accept(t.Context())
	check(err)
	defer server.Close()

	for size := 256 << 10; size < 300<<10; size += 1500 {
		want := make([]byte, size)
		_, _ = rand.Read(want)
		running.Go(func() { _ = client.Send(nil, want) }) // Recv notices a failure
		_, got, err := server.Recv(func(_ []byte, n int) ([]byte, error) { return make([]byte, n), nil })
		if err != nil || !bytes.Equal(got, want) {
			t.Fatalf("body of %d bytes: %v, or wrong data", size, err)
		}
	}
}
