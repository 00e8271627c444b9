package tcp_test

import (
	"crypto/tls"
	"errors"
	"net"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/tcp"
)

// listenSlowly returns the address of a server whose TLS handshakes call compute, and a client's transport.
func listenSlowly(t *testing.T, timeout time.Duration, compute func()) (string, *tcp.Transport) {
	ca, _ := (*authority)(nil).issue(t)
	cfg := ca.mutualTLS(t)
	cfg.VerifyConnection = func(tls.ConnectionState) error {
		compute()
		return nil
	}
	l, err := tcp.New(tcp.Config{TLS: cfg, HandshakeTimeout: timeout}).Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	return l.Addr(), tcp.New(tcp.Config{TLS: ca.mutualTLS(t), HandshakeTimeout: time.Minute})
}

func dialAndClose(t *testing.T, client *tcp.Transport, addr string) error {
	c, err := client.Dial(t.Context(), addr)
	if err == nil {
		c.Close()
	}
	return err
}

func countHandshakeSlots() int { return max(min(runtime.GOMAXPROCS(0), runtime.NumCPU())/2, 1) }

// Handshakes use at most half of the CPUs, and peers that send nothing do not hold those.
func TestHandshakesShareCPUs(t *testing.T) {
	slots := countHandshakeSlots()
	var running atomic.Int64
	addr, client := listenSlowly(t, time.Minute, func() {
		if n := running.Add(1); n > int64(slots) {
			t.Errorf("%d handshakes are computing, want at most %d", n, slots)
		}
		time.Sleep(5 * time.Millisecond)
		running.Add(-1)
	})
	for range 2 * slots {
		silent, err := net.Dial("tcp", addr)
		if err != nil {
			t.Fatal(err)
		}
		defer silent.Close()
	}
	var wg sync.WaitGroup
	for range 20 * slots {
		wg.Go(func() {
			if err := dialAndClose(t, client, addr); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
}

// A client that has waited in the backlog for too long is told to retry, not that it is untrusted.
func TestOverdueHandshakeIsShed(t *testing.T) {
	const timeout = 4 * time.Second
	slots := countHandshakeSlots()
	entered, release := make(chan struct{}, slots+3), make(chan struct{})
	addr, client := listenSlowly(t, timeout, func() {
		entered <- struct{}{}
		<-release
	})
	var wg sync.WaitGroup
	defer wg.Wait()
	for range slots {
		wg.Go(func() { _ = dialAndClose(t, client, addr) })
		<-entered
	}
	first, err := net.Dial("tcp", addr) // the listener may already be waiting to accept one more
	if err != nil {
		t.Fatal(err)
	}
	defer first.Close()
	time.AfterFunc(timeout, func() { close(release) })
	if err := dialAndClose(t, client, addr); !errors.Is(err, transport.ErrBusy) ||
		errors.Is(err, transport.ErrUntrusted) {
		t.Errorf("Dial = %v, want %v", err, transport.ErrBusy)
	}
	if err := dialAndClose(t, client, addr); err != nil {
		t.Errorf("retry: %v", err)
	}
}
