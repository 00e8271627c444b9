//go:build ucx && cgo

package ucx

import (
	"io"
	"net"
	"testing"
	"time"

	"go.uber.org/zap/zaptest"
	"golang.org/x/net/nettest"
	"golang.org/x/sync/errgroup"
)

// pair returns both ends of a stream between two workers.
func pair(t testing.TB, stall time.Duration) (a, b net.Conn) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	var g errgroup.Group
	up := func(nc net.Conn, err error) (net.Conn, error) {
		if err != nil {
			return nil, err
		}
		return (&upgrader{log: zaptest.NewLogger(t)}).upgrade(nc, stall)
	}
	g.Go(func() (err error) { a, err = up(l.Accept()); return err })
	g.Go(func() (err error) { b, err = up(net.Dial("tcp", l.Addr().String())); return err })
	if err := g.Wait(); err != nil {
		t.Fatal(err)
	}
	for _, c := range []net.Conn{a, b} {
		if _, ok := c.(*stream); !ok {
			t.Fatal("connection fell back to TCP")
		}
		t.Cleanup(func() { c.Close() })
	}
	return a, b
}

func TestStream(t *testing.T) {
	nettest.TestConn(t, func() (a, b net.Conn, stop func(), err error) {
		a, b = pair(t, 15*time.Second)
		return a, b, func() { a.Close(); b.Close() }, nil
	})
}

// TestMemoryAmongPointers checks that buffers inside structs containing Go pointers pass the cgo
// pointer checks.
func TestMemoryAmongPointers(t *testing.T) {
	a, b := pair(t, 15*time.Second)
	type both struct {
		bytes  [1 << 20]byte
		remote *int
	}
	for _, n := range []int{1, 100, 1 << 20} {
		from, to := &both{remote: new(int)}, &both{remote: new(int)}
		from.bytes[n-1] = 7
		go func() { _, _ = a.Write(from.bytes[:n]) }()
		if _, err := io.ReadFull(b, to.bytes[:n]); err != nil || to.bytes[n-1] != 7 {
			t.Errorf("%d-byte message is missing or corrupt: %v", n, err)
		}
	}
}

// TestCloseAfterWrite closes a worker's last stream right after a write. The peer must read all the
// data, followed by EOF.
func TestCloseAfterWrite(t *testing.T) {
	for i := range 50 {
		a, b := pair(t, 15*time.Second)
		want := 1 << (10 + i%12)
		go func() {
			_, _ = a.Write(make([]byte, want)) // the reader detects failures
			a.Close()
		}()
		if got, err := io.Copy(io.Discard, b); err != nil || got != int64(want) {
			t.Fatalf("read %d of %d bytes: %v", got, want, err)
		}
		b.Close()
	}
}
