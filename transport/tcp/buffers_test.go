package tcp_test

import (
	"net"
	"runtime"
	"sync"
	"testing"
	"time"

	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/tcp"
)

func measureHeap() int {
	runtime.GC()
	runtime.GC() // empties the pools
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return int(m.HeapAlloc)
}

// A connection that has carried data does not keep its buffers while it waits for more.
func TestIdleConnectionMemory(t *testing.T) {
	ca, _ := (*authority)(nil).issue(t)
	for name, tt := range map[string]struct {
		cfg   tcp.Config
		limit int // bytes for both ends; crypto/tls keeps an input buffer that we cannot release
	}{"plain": {tcp.Config{}, 8 << 10}, "TLS": {tcp.Config{TLS: ca.mutualTLS(t)}, 96 << 10}} {
		t.Run(name, func(t *testing.T) {
			const conns = 50
			network := tcp.New(tt.cfg)
			l, err := network.Listen(t.Context(), "127.0.0.1:0")
			if err != nil {
				t.Fatal(err)
			}
			defer l.Close()
			var readers sync.WaitGroup
			defer readers.Wait()
			received, before := make(chan error, 2), measureHeap()
			receive := func(c transport.Conn) {
				_, _, err := c.Recv(func([]byte, int) ([]byte, error) { return nil, nil })
				received <- err
				_, _, _ = c.Recv(nil) // until it is closed
			}
			for range conns {
				client, err := network.Dial(t.Context(), l.Addr())
				if err != nil {
					t.Fatal(err)
				}
				defer client.Close()
				server, err := l.Accept(t.Context())
				if err != nil {
					t.Fatal(err)
				}
				defer server.Close()
				readers.Go(func() { receive(server) })
				if err := client.Send(nil, make([]byte, 32<<10)); err != nil {
					t.Fatal(err)
				}
				if err := <-received; err != nil {
					t.Fatal(err)
				}
				measureHeap() // so that a stale reference cannot hide in a buffer that all share
			}
			for end := time.Now().Add(10 * time.Second); ; time.Sleep(100 * time.Millisecond) {
				if each := (measureHeap() - before) / conns; each <= tt.limit {
					t.Logf("%d bytes per connection", each)
					return
				} else if time.Now().After(end) {
					t.Fatalf("%d bytes per connection, want at most %d", each, tt.limit)
				}
			}
		})
	}
}

func TestPendingHandshakeMemory(t *testing.T) {
	ca, _ := (*authority)(nil).issue(t)
	l, err := tcp.New(tcp.Config{TLS: ca.mutualTLS(t)}).Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	const conns = 100
	before := measureHeap()
	for range conns {
		c, err := net.Dial("tcp", l.Addr())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		_, _ = c.Write([]byte{0x16})
		time.Sleep(time.Millisecond)
	}
	if each := (measureHeap() - before) / conns; each > 32<<10 {
		t.Errorf("one byte from an unauthenticated client takes %d bytes", each)
	}
}
