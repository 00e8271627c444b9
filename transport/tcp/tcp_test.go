package tcp_test

import (
	"net"
	"testing"

	"go.uber.org/goleak"

	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/tcp"
	"github.com/benchfs/benchfs/transport/transporttest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestTransport(t *testing.T) {
	for name, cfg := range map[string]tcp.Config{"plain": {}, "checksums": {Checksums: true}} {
		t.Run(name, func(t *testing.T) {
			transporttest.Run(t, transporttest.Fixture{
				New: func(*testing.T) (server, client transport.Transport) {
					return tcp.New(tcp.Config{}), tcp.New(cfg)
				},
				DialRaw: func(addr string) (net.Conn, error) { return net.Dial("tcp", addr) },
			})
		})
	}
}
