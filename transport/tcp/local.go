package tcp

import (
	"crypto/rand"
	"crypto/subtle"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

// A client on the server's host moves its authenticated connection to Unix sockets, where a small message takes less
// CPU time. Bulk transfers take more, so their connections stay with TCP, as do those that either side cannot move.
// See docs/contributing/protocol.md.

const (
	// maxLocalConns applies per listener, and is a judgment: enough for a host's mounts and ranks. Each such
	// connection costs an extra descriptor, and a thread while its peer does not read.
	maxLocalConns = 32

	// localBacklog fits the client's two sockets and a few of other users. If those fill it, the client stays with
	// TCP.
	localBacklog = 8
)

// localOffer holds 16 random bytes that name an abstract socket, followed by a secret token of 16 bytes. The name
// alone cannot identify the client, because every user can list abstract sockets.
type localOffer [32]byte

func (o *localOffer) addr() unix.Sockaddr {
	return &unix.SockaddrUnix{Name: fmt.Sprintf("@benchfs-%x", o[:16])}
}

func (o *localOffer) token() []byte { return o[16:] }

// localSockets carry the client's frames and the server's, in that order. They are non-blocking.
type localSockets []int

func (s localSockets) close() {
	for _, fd := range s {
		unix.Close(fd)
	}
}

const socketFlags = unix.SOCK_NONBLOCK | unix.SOCK_CLOEXEC

// listen opens the offered socket and returns its descriptor, or -1. Errors are ignored because they all have the
// same effect: the client fails to connect, and both sides stay with TCP.
func (o *localOffer) listen() int {
	fd, err := unix.Socket(unix.AF_UNIX, unix.SOCK_STREAM|socketFlags, 0)
	if err != nil {
		return -1
	}
	_ = unix.Bind(fd, o.addr())
	_ = unix.Listen(fd, localBacklog)
	return fd
}

// connect opens one socket for each direction and sends the token on both. Errors are ignored because the server
// then finds fewer than two tokens, and calls the move off.
func (o *localOffer) connect() (s localSockets) {
	for range 2 {
		if fd, err := unix.Socket(unix.AF_UNIX, unix.SOCK_STREAM|socketFlags, 0); err == nil {
			s = append(s, fd)
			if unix.Connect(fd, o.addr()) == nil {
				_, _ = unix.Write(fd, o.token())
			}
		}
	}
	return s
}

// accept returns the queued connections that have sent the token. It waits for none.
func (o *localOffer) accept(listener int) (s localSockets) {
	// Any local user can connect. The real client has connected and sent its tokens before we get here, so there is
	// no need to wait, and one pass over the backlog finds it. Linux queues one more than the backlog's size.
	for i := 0; i <= localBacklog && len(s) < 2; i++ {
		fd, _, err := unix.Accept4(listener, socketFlags)
		if err != nil {
			break
		}
		token := make([]byte, len(o.token()))
		if n, _ := unix.Read(fd, token); subtle.ConstantTimeCompare(token[:max(n, 0)], o.token()) == 1 {
			s = append(s, fd)
		} else {
			unix.Close(fd)
		}
	}
	return s
}

// joinLocal is the client's half of the move.
func (c *trackedConn) joinLocal(stall time.Duration) error {
	var offer localOffer
	if _, err := io.ReadFull(c, offer[:]); err != nil {
		return err
	}
	sockets := offer.connect()
	accepted := []byte{0}
	defer sockets.close()

	// This byte notifies the server that our attempts are over, whether or not they have worked.
	if _, err := c.Write(accepted); err != nil {
		return err
	}

	// A successful connect proves nothing: if the server is not listening, another user may have taken the name.
	// Move only if the server confirms, over the authenticated connection, that it has both sockets. Otherwise stay
	// with TCP.
	if _, err := io.ReadFull(c, accepted); err != nil || accepted[0] != 2 || len(sockets) != 2 {
		return err
	}
	return c.moveTo(sockets[1], sockets[0], stall)
}

// offerLocal is the server's half. open counts the connections that have asked to move.
func (c *trackedConn) offerLocal(stall time.Duration, open *atomic.Int32) error {
	var offer localOffer
	_, _ = rand.Read(offer[:]) // never fails

	// Beyond the limit, go through the same exchange without listening. The client then fails to connect, and both
	// sides stay with TCP, as after any other failure.
	listener := -1

	// Close decrements the count, whether the connection has moved or not, so no path below has to.
	c.localCount = open
	if open.Add(1) <= maxLocalConns {
		listener = offer.listen()
		defer unix.Close(listener)
	}

	// The token travels over the authenticated connection, so only our client can present it. The client's byte
	// says that it has done so, which lets accept work without waiting.
	if _, err := c.Write(offer[:]); err != nil {
		return err
	}
	if _, err := io.ReadFull(c, []byte{0}); err != nil {
		return err
	}

	// Both sides decide by the same count, so either both move or neither does. moveTo keeps duplicates, so the
	// originals are closed in either case.
	sockets := offer.accept(listener)
	defer sockets.close()
	if _, err := c.Write([]byte{byte(len(sockets))}); err != nil || len(sockets) != 2 {
		return err
	}
	return c.moveTo(sockets[0], sockets[1], stall)
}

// moveTo replaces the TCP connection by duplicates of two sockets.
func (c *trackedConn) moveTo(in, out int, stall time.Duration) error {
	local, err := newLocalConn(in, out, c.Conn, stall)
	if err != nil {
		return err
	}
	c.Conn.Close()
	c.Conn = local

	// The watch refers to the TCP socket. Left there, a revocation would no longer disconnect the peer.
	if c.watch != nil {
		c.unwatch()
		c.unwatch = c.watch(local)
	}
	return nil
}
