// Package keylimit keeps a TLS connection within the limit on key usage of RFC 8446, section 5.5.
//
// One AES-GCM key may protect about 2^24.5 records. That is 390 GB in full records, which a replication link carries
// within minutes. crypto/tls never starts a key update and has no call for one, so new keys take a new connection.
//
// [Wrap] goes between crypto/tls and the socket, and counts the records in each direction. At half of the limit,
// [NeedsRenewal] becomes true. Only the protocol above knows how to leave a connection without failing a request, so it
// checks that between requests and reconnects. The other half is for the requests in flight. If the connection is still
// in use at the limit, writes fail.
package keylimit

import (
	"encoding/binary"
	"errors"
	"net"
	"sync/atomic"

	"github.com/benchfs/benchfs/internal/base/failpoint"
)

// maxRecords is the RFC's limit, rounded down to a power of two. Short records count like full ones, and all ciphers
// like AES-GCM, both of which err on the safe side.
const maxRecords = 1 << 24

var recordLimit = failpoint.New("tls.key.records")

// ErrExhausted is returned by a write that would exceed the limit, and by all later ones.
var ErrExhausted = errors.New("TLS key usage limit reached")

// Wrap returns a connection to pass to crypto/tls in place of c. All that it carries must be TLS records.
func Wrap(c net.Conn) net.Conn {
	return &conn{Conn: c, limit: recordLimit.LimitCount(maxRecords)}
}

// WrapListener applies [Wrap] to the connections of l.
func WrapListener(l net.Listener) net.Listener { return listener{l} }

type listener struct{ net.Listener }

func (l listener) Accept() (net.Conn, error) {
	c, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return Wrap(c), nil
}

// NeedsRenewal reports whether new requests should use another connection than c. It looks through all wrappers that
// have a NetConn method, as tls.Conn does, so it covers both layers of TLS in a tunnel. It is false without TLS.
func NeedsRenewal(c net.Conn) bool {
	for {
		if counted, ok := c.(*conn); ok && counted.isHalfUsed() {
			return true
		}
		wrapper, ok := c.(interface{ NetConn() net.Conn })
		if !ok {
			return false
		}
		c = wrapper.NetConn()
	}
}

// conn needs no lock, because crypto/tls serializes its reads, and also its writes.
type conn struct {
	net.Conn
	limit          int64
	sent, received recordCounter
}

func (c *conn) NetConn() net.Conn { return c.Conn }

// isHalfUsed considers both directions, so that one end can decide for both.
func (c *conn) isHalfUsed() bool {
	return max(c.sent.records.Load(), c.received.records.Load()) >= c.limit/2
}

func (c *conn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.received.scan(p[:n])
	return n, err
}

func (c *conn) Write(p []byte) (int, error) {
	c.sent.scan(p)
	if c.sent.records.Load() > c.limit {
		return 0, ErrExhausted
	}
	return c.Conn.Write(p)
}

// recordCounter counts the records in a byte stream. Each has an unencrypted header whose last two bytes give the
// length of the rest (RFC 8446, section 5.1).
type recordCounter struct {
	records atomic.Int64
	header  [5]byte
	filled  int // bytes of the next header seen so far
	skip    int // bytes that remain of the current record
}

// scan takes the next bytes of the stream, which may begin and end anywhere in a record.
func (r *recordCounter) scan(p []byte) {
	for len(p) > r.skip {
		p = p[r.skip:]
		r.skip = 0

		n := copy(r.header[r.filled:], p)
		p = p[n:]
		r.filled += n
		if r.filled == len(r.header) {
			r.records.Add(1)
			r.filled = 0
			r.skip = int(binary.BigEndian.Uint16(r.header[3:]))
		}
	}
	r.skip -= len(p)
}
