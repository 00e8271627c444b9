package client_test

import (
	"context"
	"os"
	"sync/atomic"
	"testing"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/tcp"
)

// cutter is a transport that can lose an answer: that to the first frame with data after arm. It breaks the connection in place of
// it, when resume is closed.
type cutter struct {
	transport.Transport
	armed  atomic.Bool
	lost   chan struct{} // closed when the answer was there
	resume chan struct{}
}

func (c *cutter) arm() {
	c.lost, c.resume = make(chan struct{}), make(chan struct{})
	c.armed.Store(true)
}

func (c *cutter) Dial(ctx context.Context, addr string) (transport.Conn, error) {
	conn, err := c.Transport.Dial(ctx, addr)
	if err != nil {
		return nil, err
	}
	return &cutConn{Conn: conn, c: c}, nil
}

type cutConn struct {
	transport.Conn
	c      *cutter
	doomed atomic.Bool
}

func (c *cutConn) Send(head []byte, body ...[]byte) error {
	if len(body) > 0 && c.c.armed.CompareAndSwap(true, false) {
		c.doomed.Store(true)
	}
	return c.Conn.Send(head, body...)
}

func (c *cutConn) Recv(place transport.Place) (head, body []byte, err error) {
	head, body, err = c.Conn.Recv(place)
	if err == nil && c.doomed.Load() {
		close(c.c.lost)
		<-c.c.resume
		c.Close()
		return nil, nil, transport.ErrClosed
	}
	return head, body, err
}

// TestRepeatedWriteActsOnce loses the answer to a write. Before the client sends it again, somebody else writes to the same place,
// and that is what stays, also when the node was started anew meanwhile.
func TestRepeatedWriteActsOnce(t *testing.T) {
	for _, restart := range []bool{false, true} {
		d := startNode(t)
		other := d.dial(t)
		must(t, other.WriteFile("f", []byte("before"), 0o644))
		c := &cutter{Transport: tcp.New(tcp.Config{})}
		fsys, err := client.Dial(t.Context(), client.Config{
			Servers: []string{d.cfg.Network.BindAddr}, Cred: &client.Cred{}, Umask: new(client.Mode), Log: logger(t), Transport: c,
		})
		must(t, err)
		t.Cleanup(func() { must(t, fsys.Close()) })
		f, err := fsys.OpenFile("f", os.O_RDWR, 0)
		must(t, err)
		_, err = f.WriteAt([]byte("first."), 0)
		must(t, err)
		c.arm()
		written := make(chan error, 1)
		go func() {
			_, err := f.WriteAt([]byte("second"), 0)
			written <- err
		}()
		<-c.lost
		if got, err := other.ReadFile("f"); err != nil || string(got) != "second" {
			t.Fatalf("the write whose answer is lost: %q, %v", got, err)
		}
		w, err := other.OpenFile("f", os.O_WRONLY, 0)
		must(t, err)
		_, err = w.WriteAt([]byte("newest"), 0)
		must(t, err)
		must(t, w.Close())
		if restart {
			d.halt(t)
			d.start(t)
			d.await(t)
		}
		close(c.resume)
		must(t, <-written)
		if got, err := other.ReadFile("f"); err != nil || string(got) != "newest" {
			t.Errorf("after the write was sent again (node restarted: %v): %q, %v", restart, got, err)
		}
		must(t, f.Close())
	}
}
