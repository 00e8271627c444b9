package tcp

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/base/preauth"
	"github.com/benchfs/benchfs/transport"
)

// newTestListener returns a listener that is closed when the test ends.
func newTestListener(t *testing.T, cfg Config) *Listener {
	t.Helper()
	l, err := New(cfg).Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	return l.(*Listener)
}

func dialRaw(t *testing.T, l *Listener, first []byte) net.Conn {
	t.Helper()
	c, err := net.Dial("tcp", l.Addr())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	if _, err := c.Write(first); err != nil {
		t.Fatal(err)
	}
	return c
}

func TestBadHandshake(t *testing.T) {
	for _, tt := range []struct {
		name  string
		first string
		want  error
		reply string // bytes the client receives before the close
	}{
		{"silent", "", transport.ErrTimeout, ""},
		{"slow", "BNF", transport.ErrTimeout, ""},
		{"other protocol", "GET / HTTP/1.1\r\n\r\n", transport.ErrProtocol, ""},
		{"version too new", "BNFS\x0f\x10r\x00", transport.ErrProtocol, "BNFS\x0e\x01\x00\x00"},
		{"version too old", "BNFS\x01\x03r\x00", transport.ErrProtocol, "BNFS\x0e\x01\x00\x00"},
		{"unknown service", "BNFS\x0e\x0ex\x00", transport.ErrProtocol, "BNFS\x0e\x02\x00\x00"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			l := newTestListener(t, Config{HandshakeTimeout: 3 * time.Second})
			c := dialRaw(t, l, []byte(tt.first))
			var refused *transport.Refusal
			if _, err := l.Accept(t.Context()); !errors.As(err, &refused) || !errors.Is(err, tt.want) ||
				refused.Peer != c.LocalAddr().String() {
				t.Errorf("Accept = %v, want a refusal for %v", err, tt.want)
			}
			if got, _ := io.ReadAll(c); string(got) != tt.reply {
				t.Errorf("client received %q, want %q", got, tt.reply)
			}
		})
	}
}

// Peers that connect while a node starts are turned away, but not reported as misbehaving.
func TestServiceNotRunning(t *testing.T) {
	l := newTestListener(t, Config{})
	for _, service := range []string{"s", "t"} {
		c := dialRaw(t, l, []byte("BNFS\x0e\x0e"+service+"\x00"))
		if got, _ := io.ReadAll(c); string(got) != "BNFS\x0e\x02\x00\x00" {
			t.Errorf("service %s: client received %q", service, got)
		}
	}
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	if _, err := l.Accept(ctx); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("Accept = %v, want no refusal", err)
	}
}

// TestHandshakeLimit exceeds the limit on pending connections. The oldest must be evicted, and a
// valid client must still be able to connect.
func TestHandshakeLimit(t *testing.T) {
	l := newTestListener(t, Config{HandshakeTimeout: time.Minute})
	first := dialRaw(t, l, nil)
	for range preauth.DefaultLimit() {
		dialRaw(t, l, nil)
	}
	_ = first.SetReadDeadline(time.Now().Add(25 * time.Second)) // before it would expire anyway
	if _, err := first.Read(make([]byte, 1)); err != io.EOF {
		t.Error("oldest idle connection was not evicted")
	}
	accepted := make(chan error)
	go func() {
		for {
			c, err := l.Accept(t.Context())
			if c != nil {
				c.Close()
			}
			if refused := (*transport.Refusal)(nil); !errors.As(err, &refused) {
				accepted <- err
				return
			}
		}
	}()
	client, err := New(Config{}).Dial(t.Context(), l.Addr())
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	if err := <-accepted; err != nil {
		t.Error(err)
	}
}

var hello = []byte("BNFS\x0e\x0er\x01")

// TestBadFrames sends corrupt, oversized and truncated frames after a valid handshake.
func TestBadFrames(t *testing.T) {
	good := appendFrame(nil, []byte("head"), [][]byte{[]byte("body")}, 4, true)
	flipped := func(at int) []byte {
		b := bytes.Clone(good)
		b[at] ^= 0x10
		return b
	}
	for _, tt := range []struct {
		name  string
		bytes []byte
		want  error
	}{
		{"head's length", flipped(0), transport.ErrTimeout}, // the reader waits for more data
		{"body's length", flipped(4), transport.ErrTimeout},
		{"head's checksum", flipped(8), transport.ErrProtocol},
		{"head", flipped(13), transport.ErrProtocol},
		{"body", flipped(17), transport.ErrProtocol},
		{"body's checksum", flipped(21), transport.ErrProtocol},
		{"long head", []byte("\xff\xff\xff\x7f\x00\x00\x00\x00\x00\x00\x00\x00"), transport.ErrTooLong},
		{"long body", []byte("\x00\x00\x00\x00\xff\xff\xff\xff\x00\x00\x00\x00"), transport.ErrTooLong},
		{"half a prefix", good[:7], transport.ErrTimeout},
		{"half a small frame", good[:20], transport.ErrTimeout},
		{"half a large body", appendHead(nil, nil, 1<<20), transport.ErrTimeout},
		{"half a large head", appendHead(nil, make([]byte, transport.MaxHead), 0)[:100_000], transport.ErrTimeout},
	} {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			l := newTestListener(t, Config{StallTimeout: 300 * time.Millisecond})
			dialRaw(t, l, append(bytes.Clone(hello), tt.bytes...))
			c, err := l.Accept(t.Context())
			if err != nil {
				t.Fatal(err)
			}
			defer c.Close()
			_, _, err = c.Recv(func(_ []byte, n int) ([]byte, error) { return make([]byte, n), nil })
			if !errors.Is(err, tt.want) {
				t.Errorf("Recv = %v, want %v", err, tt.want)
			}
		})
	}
}

// TestStalledReader sends to a peer that stays connected but never reads.
func TestStalledReader(t *testing.T) {
	l := newTestListener(t, Config{StallTimeout: time.Second})
	dialRaw(t, l, hello)
	c, err := l.Accept(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	for begin := time.Now(); err == nil; {
		err = c.Send(nil, make([]byte, 1<<20))
		if time.Since(begin) > 20*time.Second {
			t.Fatal("Send did not time out")
		}
	}
	if !errors.Is(err, transport.ErrTimeout) {
		t.Errorf("Send = %v, want %v", err, transport.ErrTimeout)
	}
}

func TestConnections(t *testing.T) {
	var mu sync.Mutex
	open, total := 0, 0
	cfg := Config{Connections: func(delta int) {
		mu.Lock()
		defer mu.Unlock()
		open += delta
		total += max(delta, 0)
	}}
	l := newTestListener(t, cfg)
	streams := l.Streams()
	for range 3 {
		go func() {
			if c, err := streams.Accept(); err == nil {
				c.Close()
			}
		}()
		c, err := New(cfg).DialStream(t.Context(), l.Addr())
		if err != nil {
			t.Fatal(err)
		}
		_, _ = c.Read(make([]byte, 1))
		c.Close()
		c.Close()
	}
	l.Close()
	mu.Lock()
	defer mu.Unlock()
	if open != 0 || total != 6 {
		t.Errorf("%d connections of %d are open, want 0 of 6", open, total)
	}
}

// FuzzReader feeds arbitrary bytes to the reader. It must not panic or allocate for data that has
// not arrived, and every frame it returns must re-encode to its input.
func FuzzReader(f *testing.F) {
	f.Add(appendFrame(nil, []byte("head"), [][]byte{[]byte("body")}, 4, true))
	f.Add(append(appendFrame(nil, nil, nil, 0, true), appendHead(nil, []byte("x"), 70_000)...))
	f.Add(appendHead(nil, make([]byte, 70_000), 1))
	f.Add([]byte("\xff\xff\x0f\x00\xff\xff\x0f\x00\x00\x00\x00\x00"))
	f.Fuzz(func(t *testing.T, stream []byte) {
		r := reader{
			checksums: true, nc: bytesConn{Reader: bytes.NewReader(stream)},
			pool: framePool,
		}
		var reencoded []byte
		for {
			head, body, err := r.readFrame(func(_ []byte, n int) ([]byte, error) {
				return make([]byte, min(n, len(stream))), nil
			})
			if err != nil {
				break
			}
			reencoded = appendFrame(reencoded, head, [][]byte{body}, len(body), true)
		}
		if !bytes.HasPrefix(stream, reencoded) {
			t.Errorf("frames read from % x are % x", stream, reencoded)
		}
		if cap(r.largeHead) > 2*len(stream)+readBufferBytes {
			t.Errorf("allocated %d bytes for a head in %d bytes of input", cap(r.largeHead), len(stream))
		}
	})
}

// bytesConn is a net.Conn that reads from a byte slice.
type bytesConn struct {
	net.Conn
	*bytes.Reader
}

func (c bytesConn) Read(p []byte) (int, error)      { return c.Reader.Read(p) }
func (c bytesConn) SetReadDeadline(time.Time) error { return nil }
