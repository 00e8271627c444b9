package tcp_test

import (
	"io"
	"net"
	"testing"

	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/tcp"
	"github.com/benchfs/benchfs/transport/transporttest"
)

func TestAuthenticatedPlaintext(t *testing.T) {
	ca, _ := (*authority)(nil).issue(t)
	transporttest.Run(t, transporttest.Fixture{
		New: func(t *testing.T) (server, client transport.Transport) {
			return tcp.New(tcp.Config{TLS: ca.mutualTLS(t), Encryption: tcp.EncryptRemote}),
				tcp.New(tcp.Config{TLS: ca.mutualTLS(t), Encryption: tcp.EncryptNever})
		},
		DialRaw: func(addr string) (net.Conn, error) { return net.Dial("tcp", addr) },
	})
}

// startRelay forwards one connection to addr, as an attacker on the port of a stopped node could.
func startRelay(t *testing.T, addr string) string {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server, err := net.Dial("tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		l.Close()
		server.Close()
	})
	go func() {
		if client, err := l.Accept(); err == nil {
			defer client.Close()
			go func() { _, _ = io.Copy(server, client) }()
			_, _ = io.Copy(client, server)
		}
	}()
	return l.Addr().String()
}

func TestEncryptionIsKept(t *testing.T) {
	ca, _ := (*authority)(nil).issue(t)
	for name, c := range map[string]struct {
		server, client     tcp.Encryption
		relayed, encrypted bool
	}{
		"both permit plaintext": {tcp.EncryptNever, tcp.EncryptNever, false, false},
		"server insists":        {tcp.EncryptAlways, tcp.EncryptNever, false, true},
		"client insists":        {tcp.EncryptNever, "", false, true},
		"relayed":               {tcp.EncryptNever, tcp.EncryptNever, true, true},
	} {
		t.Run(name, func(t *testing.T) {
			l, err := tcp.New(tcp.Config{TLS: ca.mutualTLS(t), Encryption: c.server}).Listen(t.Context(), "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			defer l.Close()
			addr := l.Addr()
			if c.relayed {
				addr = startRelay(t, addr)
			}
			client, err := tcp.New(tcp.Config{TLS: ca.mutualTLS(t), Encryption: c.client}).Dial(t.Context(), addr)
			if err != nil {
				t.Fatal(err)
			}
			defer client.Close()
			server, err := l.Accept(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			defer server.Close()
			if got := transport.PeerOf(server).Encrypted; got != c.encrypted {
				t.Errorf("encrypted = %t, want %t", got, c.encrypted)
			}
		})
	}
}
