package transporttest

import (
	"bytes"
	"io"
	"net"
	"testing"

	"golang.org/x/net/nettest"

	"github.com/benchfs/benchfs/transport"
)

// testStreams checks that streams satisfy the net.Conn contract.
func testStreams(t *testing.T, f Fixture) {
	server, client := f.New(t)
	tr, ok := client.(transport.StreamTransport)
	if !ok {
		t.Skip("not applicable: this transport has no streams")
	}
	l, err := server.Listen(t.Context(), "127.0.0.1:0")
	must(t, err)
	defer l.Close()

	// A node listens before it has started Raft. Its peers must be refused until then, rather than left waiting.
	if _, err := tr.DialStream(t.Context(), l.Addr()); err == nil {
		t.Error("DialStream succeeded before Streams was called")
	}
	streams := l.(transport.StreamListener).Streams()
	defer streams.Close()

	connect := func() (local, remote net.Conn, stop func(), err error) {
		accepted := make(chan net.Conn, 1)
		go func() {
			c, err := streams.Accept()
			if err != nil {
				t.Error(err)
			}
			accepted <- c
		}()
		local, err = tr.DialStream(t.Context(), l.Addr())
		if err != nil {
			return nil, nil, nil, err
		}
		remote = <-accepted
		return local, remote, func() {
			local.Close()
			remote.Close()
		}, nil
	}

	// The standard suite continues to use a connection after a write has timed out, which TLS cannot support. Such
	// a transport only has to deliver all data, followed by EOF.
	if !f.WriteTimeoutFatal {
		nettest.TestConn(t, connect)
		return
	}
	local, remote, stop, err := connect()
	must(t, err)
	defer stop()
	go func() {
		_, _ = local.Write(randomData)
		local.Close()
	}()
	if got, err := io.ReadAll(remote); err != nil || !bytes.Equal(got, randomData) {
		t.Errorf("%d of %d bytes arrived, %v", len(got), len(randomData), err)
	}
}
