// Package transporttest is the conformance suite for transport implementations.
package transporttest

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/transport"
)

// Fixture is the transport under test.
type Fixture struct {
	// New returns the transports of two mutually reachable nodes.
	New func(t *testing.T) (server, client transport.Transport)
	// DialRaw connects to a listener without a handshake, for sending arbitrary bytes. It is nil if
	// the transport does not support that.
	DialRaw func(addr string) (net.Conn, error)
	// WriteTimeoutFatal means that a stream is unusable after a write times out, as with TLS.
	WriteTimeoutFatal bool
}

// Run runs the conformance suite against f.
func Run(t *testing.T, f Fixture) {
	for _, tt := range []struct {
		name string
		test func(*testing.T, Fixture)
	}{
		{"Sizes", testSizes},
		{"Discard", testDiscard},
		{"AllocFails", testAllocFails},
		{"Senders", testSenders},
		{"Queue", testQueue},
		{"Wake", testWake},
		{"TooLong", testTooLong},
		{"Backpressure", testBackpressure},
		{"CloseUnblocks", testCloseUnblocks},
		{"PeerGone", testPeerGone},
		{"Listener", testListener},
		{"Garbage", testGarbage},
		{"Streams", testStreams},
		{"Tunnels", testTunnels},
		{"TunnelPolicy", testTunnelPolicy},
	} {
		t.Run(tt.name, func(t *testing.T) { tt.test(t, f) })
	}
}

// testTimeout bounds each wait, with a margin for loaded machines.
const testTimeout = 20 * time.Second

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func listen(t *testing.T, f Fixture) (transport.Listener, transport.Transport) {
	t.Helper()
	server, client := f.New(t)
	l, err := server.Listen(t.Context(), "127.0.0.1:0")
	must(t, err)
	t.Cleanup(func() { l.Close() })
	return l, client
}

// connect returns both ends of a new connection.
func connect(t *testing.T, f Fixture) (server, client transport.Conn) {
	t.Helper()
	l, tr := listen(t, f)
	ctx, cancel := context.WithTimeout(t.Context(), testTimeout)
	defer cancel()
	var g errgroup.Group
	g.Go(func() (err error) {
		server, err = l.Accept(ctx)
		return err
	})
	g.Go(func() (err error) {
		client, err = tr.Dial(ctx, l.Addr())
		return err
	})
	must(t, g.Wait())
	t.Cleanup(func() {
		server.Close()
		client.Close()
	})
	return server, client
}

// allocBody allocates a new buffer for every body.
func allocBody(_ []byte, n int) ([]byte, error) { return make([]byte, n), nil }

// randomData is pseudorandom and identical in every run.
var randomData = func() []byte {
	b := make([]byte, 6<<20)
	_, _ = rand.NewChaCha8([32]byte{}).Read(b) // never fails
	return b
}()

// random returns n read-only bytes selected by seed, which must be less than 4096.
func random(seed, n int) []byte { return randomData[seed : seed+n] }

func testSizes(t *testing.T, f Fixture) {
	server, client := connect(t, f)

	// The sizes lie on both sides of the TCP transport's thresholds: 32 KiB for copying a body, and 64 KiB for its
	// read buffer. The last frame shows that the large one before it was consumed exactly.
	sizes := []struct{ head, body int }{
		{0, 0},
		{1, 0},
		{100, 1},
		{0, 4096},
		{100, 32 << 10},
		{100, 32<<10 + 1},
		{70_000, 0},
		{70_000, 65_000},
		{7, 1 << 20},
		{transport.MaxHead, 5_000_001},
		{1, 0},
	}

	// Send concurrently, because the frames exceed the connection's buffers. Each body has several parts, one
	// empty.
	var g errgroup.Group
	g.Go(func() error {
		for i, s := range sizes {
			body := random(i, s.body)
			if err := client.Send(random(i, s.head), body[:s.body/3], nil, body[s.body/3:]); err != nil {
				return fmt.Errorf("send frame %d: %w", i, err)
			}
		}
		return nil
	})
	for i, s := range sizes {
		head, body, err := server.Recv(allocBody)
		if err != nil || !bytes.Equal(head, random(i, s.head)) || !bytes.Equal(body, random(i, s.body)) {
			t.Fatalf("frame %d with %d+%d bytes arrived as %d+%d, %v", i, s.head, s.body, len(head), len(body), err)
		}
		if s.body == 0 && body != nil {
			t.Errorf("frame %d: got a body, want nil", i)
		}
	}
	must(t, g.Wait())
}

func testDiscard(t *testing.T, f Fixture) {
	server, client := connect(t, f)
	var g errgroup.Group
	g.Go(func() error {
		return errors.Join(client.Send([]byte("a"), make([]byte, 100)), client.Send([]byte("b"), make([]byte, 1<<20)),
			client.Send([]byte("c"), []byte("kept")))
	})
	for _, want := range []string{"a", "b", "c"} {
		head, body, err := server.Recv(func(head []byte, n int) ([]byte, error) {
			if string(head) == "c" {
				return make([]byte, n), nil
			}
			return nil, nil
		})
		if err != nil || string(head) != want || want == "c" && string(body) != "kept" || want != "c" && body != nil {
			t.Fatalf("Recv = %q, %q, %v, want head %q", head, body, err, want)
		}
	}
	must(t, g.Wait())
}

func testAllocFails(t *testing.T, f Fixture) {
	server, client := connect(t, f)
	must(t, client.Send([]byte("head"), []byte("body")))
	refusal := errors.New("out of memory")
	if _, _, err := server.Recv(func([]byte, int) ([]byte, error) { return nil, refusal }); !errors.Is(err, refusal) {
		t.Errorf("Recv = %v, want %v", err, refusal)
	}
	if _, _, err := client.Recv(allocBody); err == nil {
		t.Error("connection still open after the allocator failed")
	}
}

// testSenders checks that frames from concurrent senders arrive intact and in per-sender order.
func testSenders(t *testing.T, f Fixture) {
	const senders, frames = 8, 100
	server, client := connect(t, f)
	var g errgroup.Group
	for s := range senders {
		g.Go(func() error {
			for i := range frames {
				head := []byte{byte(s), byte(i)}

				// Mix bodies that are batched with ones that are written directly, which could overtake them.
				size := []int{0, 10, 3000, 40_000}[(s+i)%4]
				if err := client.Send(head, random(s*frames+i, size)); err != nil {
					return err
				}
			}
			return nil
		})
	}

	// Senders interleave freely. The head identifies a frame, and so determines the body that it must have.
	var next [senders]int
	for range senders * frames {
		head, body, err := server.Recv(allocBody)
		must(t, err)
		s := int(head[0])
		i := int(head[1])
		if i != next[s] || !bytes.Equal(body, random(s*frames+i, []int{0, 10, 3000, 40_000}[(s+i)%4])) {
			t.Fatalf("frame %d of sender %d is corrupt or out of order, want frame %d", i, s, next[s])
		}
		next[s]++
	}
	must(t, g.Wait())
}

// testQueue checks that both Flush and Send transmit queued frames, and that Ready is false when no
// frame is buffered.
func testQueue(t *testing.T, f Fixture) {
	server, client := connect(t, f)
	err := errors.Join(client.Queue([]byte("1")), client.Flush(), client.Flush(), client.Queue([]byte("2")),
		client.Send([]byte("3")))
	must(t, err)
	for _, want := range []string{"1", "2", "3"} {
		if head, _, err := server.Recv(allocBody); err != nil || string(head) != want {
			t.Fatalf("Recv = %q, %v, want %q", head, err, want)
		}
	}
	if server.Ready() {
		t.Error("Ready without a frame")
	}
}

// testWake calls Wake before and during Recv and checks that no frame is lost.
func testWake(t *testing.T, f Fixture) {
	server, client := connect(t, f)

	// A Wake that precedes Recv must be remembered, or a cancellation could be lost.
	client.Wake()
	if _, _, err := client.Recv(allocBody); !errors.Is(err, transport.ErrWoken) {
		t.Errorf("Recv after Wake = %v, want %v", err, transport.ErrWoken)
	}

	// With frames of growing size, wake-ups strike between frames and within both small and large ones.
	const frames = 300
	var g errgroup.Group
	g.Go(func() error {
		for i := range frames {
			if err := server.Send(random(i, 2), random(i, i*500)); err != nil {
				return err
			}
			client.Wake()
		}
		return nil
	})
	woken := 0
	for i := 0; i < frames; {
		head, body, err := client.Recv(allocBody)
		if errors.Is(err, transport.ErrWoken) {
			woken++
			continue
		}
		if err != nil || !bytes.Equal(head, random(i, 2)) || !bytes.Equal(body, random(i, i*500)) {
			t.Fatalf("frame %d after %d wakeups: %d+%d bytes, %v", i, woken, len(head), len(body), err)
		}
		i++
	}
	must(t, g.Wait())

	// Wake-ups may merge, so only an upper bound holds.
	if woken > frames {
		t.Errorf("woken %d times by %d calls", woken, frames)
	}
}

func testTooLong(t *testing.T, f Fixture) {
	server, client := connect(t, f)
	if err := client.Send(make([]byte, transport.MaxHead+1)); !errors.Is(err, transport.ErrTooLong) {
		t.Errorf("Send of a long head = %v, want %v", err, transport.ErrTooLong)
	}
	part := make([]byte, transport.MaxBody/4+1)
	if err := client.Send(nil, part, part, part, part); !errors.Is(err, transport.ErrTooLong) {
		t.Errorf("Send of a long body = %v, want %v", err, transport.ErrTooLong)
	}
	must(t, client.Send([]byte("short")))
	if head, _, err := server.Recv(allocBody); err != nil || string(head) != "short" {
		t.Errorf("Recv = %q, %v, want the short frame", head, err)
	}
}

// testBackpressure checks that Send blocks when the receiver does not read.
func testBackpressure(t *testing.T, f Fixture) {
	// The total of 50 MiB exceeds what the socket buffers hold.
	const frames, size = 200, 256 << 10
	server, client := connect(t, f)
	out := make([]byte, size)
	in := make([]byte, size)
	var sent atomic.Int64
	var g errgroup.Group
	g.Go(func() error {
		for i := range frames {
			if err := client.Send([]byte{byte(i)}, out); err != nil {
				return err
			}
			sent.Add(1)
		}
		return nil
	})

	// Wait until the sender makes no progress. On a slow machine this may end early, which cannot fail the test.
	for last := int64(-1); last != sent.Load(); time.Sleep(50 * time.Millisecond) {
		last = sent.Load()
	}
	if n := sent.Load(); n == frames {
		t.Errorf("sent %d frames of %d bytes without blocking", n, size)
	}

	// The blocked sender must resume without losing a frame.
	for i := range frames {
		head, _, err := server.Recv(func([]byte, int) ([]byte, error) { return in, nil })
		if err != nil || head[0] != byte(i) {
			t.Fatalf("frame %d: head %v, %v", i, head, err)
		}
	}
	must(t, g.Wait())
}

func testCloseUnblocks(t *testing.T, f Fixture) {
	// The server neither sends nor reads, so only Close can end the two calls.
	_, client := connect(t, f)
	ended := make(chan error, 2)
	started := make(chan struct{}, 2)
	go func() {
		started <- struct{}{}
		_, _, err := client.Recv(allocBody)
		ended <- err
	}()
	go func() {
		started <- struct{}{}
		var err error
		for err == nil {
			err = client.Send(nil, make([]byte, 1<<20)) // blocks once the buffers are full
		}
		ended <- err
	}()
	<-started
	<-started
	time.Sleep(20 * time.Millisecond) // usually lets both block; not needed for correctness
	client.Close()
	for range 2 {
		select {
		case err := <-ended:
			if !errors.Is(err, transport.ErrClosed) {
				t.Errorf("err = %v, want %v", err, transport.ErrClosed)
			}
		case <-time.After(testTimeout):
			t.Fatal("Send or Recv still blocked after Close")
		}
	}

	// The interrupted Send may have sent part of its frame. A later one has not, and must say so, because package
	// rpc retries only then.
	if err := client.Send([]byte("late")); !errors.Is(err, transport.ErrUnsent) {
		t.Errorf("Send after Close = %v, want %v", err, transport.ErrUnsent)
	}
}

func testPeerGone(t *testing.T, f Fixture) {
	server, client := connect(t, f)
	server.Close()
	if _, _, err := client.Recv(allocBody); err == nil {
		t.Error("Recv succeeded after the peer closed")
	}
	deadline := time.Now().Add(testTimeout)
	for client.Send([]byte("anyone?")) == nil {
		if time.Now().After(deadline) {
			t.Fatal("Send keeps succeeding after the peer closed")
		}
	}
}

func testListener(t *testing.T, f Fixture) {
	l, client := listen(t, f)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := l.Accept(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("Accept with a canceled context = %v, want %v", err, context.Canceled)
	}
	go l.Close()
	if _, err := l.Accept(t.Context()); !errors.Is(err, transport.ErrClosed) {
		t.Errorf("Accept on a closed listener = %v, want %v", err, transport.ErrClosed)
	}
	l.Close()
	if _, err := client.Dial(t.Context(), l.Addr()); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Errorf("Dial to a closed listener = %v, want %v", err, syscall.ECONNREFUSED)
	}
}

// testGarbage checks that invalid handshakes are refused and valid clients can still connect.
func testGarbage(t *testing.T, f Fixture) {
	if f.DialRaw == nil {
		t.Skip("not applicable: transport does not support raw connections")
	}
	l, client := listen(t, f)

	// Each input is at least as long as a hello and its connection stays open, so the refusal needs no timeout or
	// EOF.
	for _, garbage := range []string{"GET / HTTP/1.1\r\n\r\n", strings.Repeat("\x00", 8), strings.Repeat("\xff", 13)} {
		c, err := f.DialRaw(l.Addr())
		must(t, err)
		defer c.Close()
		if _, err := c.Write([]byte(garbage)); err != nil {
			t.Fatal(err)
		}
		var refused *transport.Refusal
		if _, err := l.Accept(t.Context()); !errors.As(err, &refused) {
			t.Fatalf("Accept after %q = %v, want a refusal", garbage, err)
		}
	}

	// A refusal concerns one peer, and must leave the listener usable.
	go func() {
		if c, err := l.Accept(t.Context()); err == nil {
			c.Close()
		}
	}()
	c, err := client.Dial(t.Context(), l.Addr())
	must(t, err)
	c.Close()
}
