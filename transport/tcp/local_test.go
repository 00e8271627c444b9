package tcp

import (
	"bytes"
	"crypto/rand"
	"errors"
	"io"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/transport"
)

// IsMoved reports whether c uses Unix sockets.
func IsMoved(c transport.Conn) bool {
	_, moved := c.(*conn).nc.Conn.(*localConn)
	return moved
}

// offerSpy shows an offer to another user before the client sees it.
type offerSpy struct {
	net.Conn
	see func(localOffer)
}

func (s offerSpy) Write(p []byte) (int, error) {
	if len(p) == len(localOffer{}) {
		s.see(localOffer(p))
	}
	return s.Conn.Write(p)
}

// movePair tries to move a connection, for whose address a number of wrong tokens compete.
func movePair(t *testing.T, stall time.Duration, open *atomic.Int32, intruders int) (client, server *conn) {
	a, b := net.Pipe()
	b = offerSpy{b, func(o localOffer) {
		o.token()[0]++
		for range intruders {
			t.Cleanup(o.connect().close)
		}
	}}
	c, s := &trackedConn{Conn: a, onClose: func(int) {}}, &trackedConn{Conn: b, onClose: func(int) {}}
	offered := make(chan error)
	go func() { offered <- s.offerLocal(stall, open) }()
	if err := errors.Join(c.joinLocal(stall), <-offered); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		c.Close()
		s.Close()
	})
	return newConn(c, stall), newConn(s, stall)
}

func TestMoveToUnixSockets(t *testing.T) {
	for name, c := range map[string]struct {
		open      int32
		intruders int
		moved     bool
	}{
		"below the limit": {maxLocalConns - 1, 0, true},
		"at the limit":    {maxLocalConns, 0, false},
		"wrong tokens":    {0, 2, true},
		"room for one":    {0, localBacklog / 2, false},
		"full backlog":    {0, localBacklog, false},
	} {
		t.Run(name, func(t *testing.T) {
			var open atomic.Int32
			open.Store(c.open)
			client, server := movePair(t, time.Minute, &open, c.intruders)
			if IsMoved(client) != c.moved || IsMoved(server) != c.moved {
				t.Fatalf("client moved = %t and server %t, want %t", IsMoved(client), IsMoved(server), c.moved)
			}
			want := make([]byte, 3<<20)
			_, _ = rand.Read(want)
			for from, to := range map[*conn]*conn{client: server, server: client} {
				go func() { _ = from.Send([]byte("head"), slices.Collect(slices.Chunk(want, 1001))...) }()
				_, got, err := to.Recv(func(_ []byte, n int) ([]byte, error) { return make([]byte, n), nil })
				if err != nil || !bytes.Equal(got, want) {
					t.Fatalf("wrong body: %v", err)
				}
			}
			server.Close()
			if open.Load() != c.open {
				t.Errorf("%d connections are counted after the close, want %d", open.Load(), c.open)
			}
		})
	}
}

func TestLocalPeerStopsReading(t *testing.T) {
	body := make([]byte, 8*localBufferBytes)
	client, _ := movePair(t, 50*time.Millisecond, new(atomic.Int32), 0)
	if err := client.Send(nil, body); !errors.Is(err, transport.ErrTimeout) {
		t.Errorf("Send = %v, want a timeout", err)
	}
	for i := range 2 {
		client, server := movePair(t, time.Minute, new(atomic.Int32), 0)
		go func() {
			_, _ = io.ReadFull(server.nc, []byte{0})
			[]*conn{client, server}[i].Close()
		}()
		if err := client.Send(nil, body); !errors.Is(err, transport.ErrClosed) && !errors.Is(err, unix.ECONNRESET) {
			t.Errorf("Send = %v after end %d was closed", err, i)
		}
	}
}
