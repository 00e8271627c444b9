package tcp

import (
	"net"
	"runtime"
	"time"

	"golang.org/x/sys/unix"
)

// handshakeGate limits the CPU time that a listener spends on TLS handshakes, so that thousands of clients
// that connect at once cannot starve Raft and the established connections. A handshake holds a slot only
// while it computes, so a slow peer delays nobody. Waiters enter in order.
type handshakeGate chan struct{}

func newHandshakeGate() handshakeGate {
	// Handshakes get half of the CPUs. GOMAXPROCS alone would not do, since it may exceed the number of CPUs.
	return make(handshakeGate, max(min(runtime.GOMAXPROCS(0), runtime.NumCPU())/2, 1))
}

func (g handshakeGate) enter() { g <- struct{}{} }

func (g handshakeGate) leave() { <-g }

// gatedConn gives up its slot whenever it may have to wait for the peer.
type gatedConn struct {
	net.Conn
	gate handshakeGate
}

func (c *gatedConn) Read(p []byte) (int, error) {
	// Data that has arrived is read without queueing again. Otherwise a whole burst of clients would pass the check of
	// their waiting time before the work on any of them begins.
	if !hasUnreadData(c.Conn) {
		c.gate.leave()
		defer c.gate.enter()
	}
	return c.Conn.Read(p)
}

// hasUnreadData reports whether a read of nc is known not to block.
func hasUnreadData(nc net.Conn) bool {
	var bytes int
	if raw := findSocket(nc); raw != nil {
		_ = raw.Control(func(fd uintptr) { bytes, _ = unix.IoctlGetInt(int(fd), unix.SIOCINQ) }) // 0 after an error
	}
	return bytes > 0
}

func (c *gatedConn) Write(p []byte) (int, error) {
	c.gate.leave()
	defer c.gate.enter()
	return c.Conn.Write(p)
}

// measureBacklogWait returns how long ago a newly accepted connection last received data, or was
// established. It returns 0 if that is unknown.
func measureBacklogWait(nc *net.TCPConn) (wait time.Duration) {
	if raw := findSocket(nc); raw != nil {
		_ = raw.Control(func(fd uintptr) { // fails only if the socket is closed
			if info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO); err == nil {
				wait = time.Duration(info.Last_data_recv) * time.Millisecond
			}
		})
	}
	return wait
}
