package tcp

import (
	"cmp"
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
	maxLocalConns = 32 // per listener: each costs an extra descriptor, and a thread while its peer does not read
	localBacklog  = 8
)

// localOffer is a random name for an abstract socket, which every user can list, and then a secret token.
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

// listen returns -1 after an error, and the client then fails to connect.
func (o *localOffer) listen() int {
	fd, err := unix.Socket(unix.AF_UNIX, unix.SOCK_STREAM|socketFlags, 0)
	if err != nil {
		return -1
	}
	_ = cmp.Or(unix.Bind(fd, o.addr()), unix.Listen(fd, localBacklog))
	return fd
}

// connect does not report errors: the server finds too few tokens.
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
	if _, err := c.Write(accepted); err != nil {
		return err
	}
	// Only this proves that the sockets lead to the server. Anyone can take the name once it has given up.
	if _, err := io.ReadFull(c, accepted); err != nil || accepted[0] != 2 || len(sockets) != 2 {
		return err
	}
	return c.moveTo(sockets[1], sockets[0], stall)
}

// offerLocal is the server's half. open counts the connections that have asked to move.
func (c *trackedConn) offerLocal(stall time.Duration, open *atomic.Int32) error {
	var offer localOffer
	_, _ = rand.Read(offer[:]) // never fails
	listener := -1
	c.localCount = open
	if open.Add(1) <= maxLocalConns {
		listener = offer.listen()
		defer unix.Close(listener)
	}
	if _, err := c.Write(offer[:]); err != nil {
		return err
	}
	if _, err := io.ReadFull(c, []byte{0}); err != nil {
		return err
	}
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
	if c.watch != nil {
		c.unwatch()
		c.unwatch = c.watch(local)
	}
	return nil
}
