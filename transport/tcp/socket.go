package tcp

import (
	"cmp"
	"net"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// setPeerTimeout enables dead peer detection in the kernel. Keepalive probes cover idle
// connections. TCP_USER_TIMEOUT covers data that stays unacknowledged, or blocked by a zero window,
// for the stall duration.
func setPeerTimeout(c *net.TCPConn, stall time.Duration) error {
	// One idle period and three probes add up to the stall timeout. The kernel counts them in whole seconds.
	probe := max(stall/4, time.Second)
	err := c.SetKeepAliveConfig(net.KeepAliveConfig{Enable: true, Idle: probe, Interval: probe, Count: 3})
	if err != nil {
		return err
	}
	raw, err := c.SyscallConn()
	if err != nil {
		return err
	}
	var sockErr error
	err = raw.Control(func(fd uintptr) {
		sockErr = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(stall.Milliseconds()))
	})
	return cmp.Or(err, sockErr)
}

// lowWaterMark controls a socket's SO_RCVLOWAT. Raising it lets a large body be received with fewer
// wakeups, which also reduces the sender's overhead.
type lowWaterMark struct {
	raw      syscall.RawConn
	n        int // current mark in bytes
	underTLS bool
	call     func(fd uintptr) // applies n; bound once to avoid an allocation
}

// findSocket returns nil if c is not an open socket without TLS.
func findSocket(c net.Conn) syscall.RawConn {
	t, ok := c.(syscall.Conn)
	if !ok {
		return nil
	}
	raw, _ := t.SyscallConn() // nil after an error
	return raw
}

// newLowWaterMark returns nil if c is not a TCP socket, with or without TLS.
func newLowWaterMark(c net.Conn) *lowWaterMark {
	secure, underTLS := c.(*tlsConn)
	if underTLS {
		c = secure.socket()
	}
	raw := findSocket(c)
	if _, isTCP := c.(*net.TCPConn); !isTCP || raw == nil {
		return nil
	}
	b := &lowWaterMark{raw: raw, n: 1, underTLS: underTLS}
	// Only an optimization, so errors are ignored.
	b.call = func(fd uintptr) { _ = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_RCVLOWAT, b.n) }
	return b
}

// maxRecordBytes is the most plaintext in a TLS record (RFC 8446, section 5.1).
const maxRecordBytes = 16 << 10

// expect sets the mark for a read with n bytes of a body still to come.
func (b *lowWaterMark) expect(n int) {
	switch {
	case b == nil:
	case !b.underTLS:
		b.set(min(n, lowWaterBytes))
	case n >= batchBytes+maxRecordBytes:
		// Some of the n bytes may have left the socket already. But crypto/tls waits for the socket only when all
		// buffers together hold less than one record, so a batch is certain to follow.
		b.set(batchBytes)
	default:
		// Each read returns one record, so a mark that followed n would cost a system call for each.
		b.set(1)
	}
}

// set sets the mark to n bytes. At least n more bytes must be expected, or reads will stall.
func (b *lowWaterMark) set(n int) {
	if b != nil && b.n != n {
		b.n = n
		_ = b.raw.Control(b.call) // fails only if the socket is closed
	}
}
