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
	raw  syscall.RawConn
	n    int              // current mark in bytes
	call func(fd uintptr) // applies n; bound once to avoid an allocation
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

// newLowWaterMark returns nil if c is not a plain socket.
func newLowWaterMark(c net.Conn) *lowWaterMark {
	raw := findSocket(c)
	if raw == nil {
		return nil
	}
	b := &lowWaterMark{raw: raw, n: 1}
	// Only an optimization, so errors are ignored.
	b.call = func(fd uintptr) { _ = unix.SetsockoptInt(int(fd), unix.SOL_SOCKET, unix.SO_RCVLOWAT, b.n) }
	return b
}

// set sets the mark to n bytes. At least n more bytes must be expected, or reads will stall.
func (b *lowWaterMark) set(n int) {
	if b != nil && b.n != n {
		b.n = n
		_ = b.raw.Control(b.call) // fails only if the socket is closed
	}
}
