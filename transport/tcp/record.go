package tcp

import (
	"bytes"
	"crypto/tls"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"sync"

	"github.com/benchfs/benchfs/transport"
)

// The record layer of RFC 8446, section 5.
const (
	recordPrefix      = "\x17\x03\x03" // of the header of a protected record; its length follows
	recordHeaderBytes = 5
	maxContentBytes   = 16 << 10 // followed by one byte for the content type
	tagBytes          = 16
	maxRecordBytes    = recordHeaderBytes + maxContentBytes + 1 + tagBytes

	contentAlert, contentData = 21, 23

	recordBufferBytes = 256 << 10 // the size of socket reads and writes
)

// tlsConn is a TLS 1.3 connection after its handshake. It moves many records per system call, decrypts into the
// caller's buffer, and holds no buffer while it waits.
//
// Close omits the close_notify alert, which would wait for a peer that has stopped reading. Frames carry their length,
// so a truncation is detected without it.
type tlsConn struct {
	net.Conn
	state tls.ConnectionState

	readMu  sync.Mutex
	opener  trafficKey
	in      recordInput
	content []byte // decrypted within in's buffer, and not yet read
	readErr error  // sticky

	writeMu  sync.Mutex
	sealer   trafficKey
	out      io.Writer
	writeErr error // sticky, since a record may have been sent in part
}

func newTLSConn(nc net.Conn) *tlsConn {
	c := &tlsConn{Conn: nc, out: newSocketWriter(nc)}
	c.in.nc, c.in.pool, c.in.socket = nc, recordPool, newSocketReader(nc, &c.in.pooledBuffer)
	return c
}

func (c *tlsConn) Write(p []byte) (int, error) {
	if err := c.writeParts(p); err != nil {
		return 0, err
	}
	return len(p), nil
}

// writeParts is like writev(2). The body of a buffered write has hundreds of parts.
func (c *tlsConn) writeParts(parts ...[]byte) error {
	c.writeMu.Lock()
	defer c.writeMu.Unlock()
	b := pooledBuffer{pool: recordPool}
	b.acquire()
	defer b.release()
	var part []byte
	for out, left := b.buf[:0], transport.BodyLen(parts); left > 0 && c.writeErr == nil; {
		size := min(left, maxContentBytes)
		out = binary.BigEndian.AppendUint16(append(out, recordPrefix...), uint16(size+1+tagBytes))
		start := len(out)
		for len(out) < start+size {
			if len(part) == 0 {
				part = parts[0]
				parts = parts[1:]
			}
			n := min(len(part), start+size-len(out))
			out = append(out, part[:n]...)
			part = part[n:]
		}
		out = append(out, contentData)
		sealed := c.sealer.Seal(out[start:start], c.sealer.nextNonce(), out[start:], out[start-recordHeaderBytes:start])
		out = out[:start+len(sealed)]
		left -= size
		if left == 0 || cap(out)-len(out) < maxRecordBytes {
			_, c.writeErr = c.out.Write(out)
			out = out[:0]
		}
	}
	return c.writeErr
}

// Read may use all of p as scratch space. It can be repeated after a timeout.
func (c *tlsConn) Read(p []byte) (n int, err error) {
	c.readMu.Lock()
	defer c.readMu.Unlock()
	for n < len(p) && (n == 0 || c.isReady()) {
		if err := c.awaitRecord(); err != nil {
			return n, err
		}
		if len(c.content) == 0 {
			n += c.decrypt(p[n:])
		}
		copied := copy(p[n:], c.content)
		n += copied
		c.content = c.content[copied:]
	}
	if len(c.content) == 0 && len(c.in.unread) == 0 {
		c.content = nil
		c.in.unread = nil
		c.in.release()
	}
	return n, nil
}

// isReady reports whether Read has something to work on. Like awaitRecord, it must not run beside Read.
func (c *tlsConn) isReady() bool {
	n := len(c.in.unread)
	return len(c.content) > 0 || c.readErr == nil && n >= recordHeaderBytes && n >= recordBytes(c.in.unread)
}

// awaitRecord returns once there is unread content, or a complete record with a valid header.
func (c *tlsConn) awaitRecord() error {
	if len(c.content) > 0 || c.readErr != nil {
		return c.readErr
	}
	if err := c.in.fill(recordHeaderBytes); err != nil {
		return err
	}
	if n := recordBytes(c.in.unread); n <= maxRecordBytes && bytes.HasPrefix(c.in.unread, []byte(recordPrefix)) {
		return c.in.fill(n)
	}
	return fmt.Errorf("%w: invalid TLS record header % x", transport.ErrProtocol, c.in.unread[:recordHeaderBytes])
}

// decrypt consumes a record. If that fits into p, it returns the length of the content. Otherwise it sets c.content or
// c.readErr.
func (c *tlsConn) decrypt(p []byte) int {
	n := recordBytes(c.in.unread)
	header := c.in.unread[:recordHeaderBytes]
	sealed := c.in.unread[recordHeaderBytes:n]
	c.in.unread = c.in.unread[n:]
	fits := len(p) >= len(sealed)-tagBytes
	if !fits {
		p = sealed
	}
	plain, err := c.opener.Open(p[:0], c.opener.nextNonce(), sealed, header)
	plain = bytes.TrimRight(plain, "\x00") // padding
	n = len(plain) - 1
	switch {
	case err != nil:
		c.readErr = fmt.Errorf("%w: TLS record: %w", transport.ErrProtocol, err)
	case n == 2 && plain[n] == contentAlert && plain[1] == 0: // close_notify
		c.readErr = io.EOF
	case n == 2 && plain[n] == contentAlert:
		c.readErr = &net.OpError{Op: remoteAlertOp, Err: tls.AlertError(plain[1])}
	case n <= 0 || plain[n] != contentData: // our peers send no tickets, key updates or empty records
		c.readErr = fmt.Errorf("%w: TLS record without application data", transport.ErrProtocol)
	case fits:
		return n
	default:
		c.content = plain[:n]
	}
	return 0
}

// recordInput buffers the bytes that a TLS connection has received.
type recordInput struct {
	nc     net.Conn
	socket *socketReader // nil in a tunnel
	pooledBuffer
	unread []byte // part of buf
}

// recordBytes returns the size of the record that begins with header.
func recordBytes(header []byte) int {
	return recordHeaderBytes + int(binary.BigEndian.Uint16(header[len(recordPrefix):]))
}

// fill reads until at least n bytes are unread. It may overwrite those that have been consumed.
func (r *recordInput) fill(n int) error {
	for len(r.unread) < n {
		kept := copy(r.buf, r.unread)
		r.unread = nil // or it would keep a released buffer alive
		got, err := r.receive(kept)
		r.unread = r.buf[:kept+got]
		if got == 0 && err != nil {
			return err
		}
	}
	return nil
}

func (r *recordInput) receive(kept int) (int, error) {
	if r.socket != nil {
		return r.socket.read(kept)
	}
	if kept > 0 {
		return r.nc.Read(r.buf[kept:])
	}
	r.release()
	var header [recordHeaderBytes]byte
	n, err := r.nc.Read(header[:])
	r.acquire()
	return copy(r.buf, header[:n]), err
}
