package tcp

import (
	"cmp"
	"errors"
	"net"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/scheduler"
)

const (
	localBufferBytes = 208 << 10 // the usual net.core.wmem_max; the kernel doubles it
	maxIOVectors     = 1024      // IOV_MAX
)

// localConn is a connection made of two Unix sockets, one for each direction. Whenever the peer reads, the kernel
// signals that the sending socket is writable, which would needlessly wake a thread in the runtime's poller. So
// only the inbound socket is registered with that poller. Writes must be serialized, and ignore deadlines.
type localConn struct {
	*net.UnixConn // inbound

	remote  net.Addr // of the TCP connection that it replaces
	outFile *os.File
	out     syscall.RawConn
	stall   time.Duration
	send    func(fd uintptr) // sendUnsent, bound once
	unsent  [][]byte
	single  [1][]byte
	err     error
}

// duplicate returns a file that the runtime does not poll. It leaves the socket non-blocking.
func duplicate(socket int) (*os.File, error) {
	fd, err := unix.FcntlInt(uintptr(socket), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return nil, os.NewSyscallError("dup", err)
	}

	// os.NewFile registers a descriptor with the poller if it is non-blocking at that moment.
	_ = unix.SetNonblock(fd, false) // cannot fail
	file := os.NewFile(uintptr(fd), "socket")
	_ = unix.SetNonblock(fd, true)
	return file, nil
}

func newLocalConn(in, out int, replaced net.Conn, stall time.Duration) (*localConn, error) {
	inFile, err := duplicate(in)
	if err != nil {
		return nil, err
	}
	nc, err := net.FileConn(inFile)
	inFile.Close()
	if err != nil {
		return nil, err
	}
	c := &localConn{UnixConn: nc.(*net.UnixConn), remote: replaced.RemoteAddr(), stall: stall}
	c.outFile, err = duplicate(out)
	if err != nil {
		nc.Close()
		return nil, err
	}
	_ = unix.SetsockoptInt(out, unix.SOL_SOCKET, unix.SO_SNDBUF, localBufferBytes) // only an optimization
	c.send = c.sendUnsent
	c.out, _ = c.outFile.SyscallConn() // fails only for nil
	return c, nil
}

func (c *localConn) RemoteAddr() net.Addr { return c.remote }

func (c *localConn) Close() error {
	// A writer may be in poll(2), which the runtime does not know about and closing the file does not interrupt.
	_ = c.out.Control(func(fd uintptr) { _ = unix.Shutdown(int(fd), unix.SHUT_RDWR) })
	inErr := c.UnixConn.Close()
	outErr := c.outFile.Close()
	return cmp.Or(inErr, outErr)
}

func (c *localConn) Write(p []byte) (int, error) {
	c.single[0] = p
	if err := c.writeParts(c.single[:]...); err != nil {
		return 0, err
	}
	return len(p), nil
}

// writeParts is like writev(2), and modifies parts. It fails with ETIMEDOUT if the peer stalls.
func (c *localConn) writeParts(parts ...[]byte) error {
	c.unsent = parts
	if c.out.Control(c.send) != nil || errors.Is(c.err, unix.EPIPE) {
		return net.ErrClosed
	}
	return os.NewSyscallError("write", c.err)
}

func (c *localConn) sendUnsent(fd uintptr) {
	for len(c.unsent) > 0 && (c.err == nil || c.err == unix.EINTR) {
		var n int
		if len(c.unsent) == 1 {
			n, c.err = scheduler.Write(int(fd), c.unsent[0])
		} else {
			n, c.err = unix.Writev(int(fd), c.unsent[:min(len(c.unsent), maxIOVectors)])
		}

		// Drop what was written. n is negative after an error, which drops nothing.
		for len(c.unsent) > 0 && n >= len(c.unsent[0]) {
			n -= len(c.unsent[0])
			c.unsent[0], c.unsent = nil, c.unsent[1:]
		}
		if n > 0 {
			c.unsent[0] = c.unsent[0][n:]
		}
		if c.err == unix.EAGAIN {
			c.err = awaitWritable(fd, time.Now().Add(c.stall))
		}
	}
}

// awaitWritable blocks its thread in poll(2), because the runtime does not poll the outbound socket.
func awaitWritable(fd uintptr, deadline time.Time) error {
	for {
		timeout := int(max(time.Until(deadline).Milliseconds(), 0))
		switch n, err := unix.Poll([]unix.PollFd{{Fd: int32(fd), Events: unix.POLLOUT}}, timeout); {
		case n == 0:
			return unix.ETIMEDOUT
		case err != unix.EINTR:
			return err
		}
	}
}
