package tcp

import (
	"context"
	"crypto/tls"
	"io"
	"net"
	"sync"

	"github.com/benchfs/benchfs/internal/base/keylimit"
)

// batchBytes is the size of socket reads and writes under TLS.
const batchBytes = pieceBytes

// tlsConn is a connection of crypto/tls that moves many records per system call.
type tlsConn struct {
	*tls.Conn
	batch   *batchConn
	writeMu sync.Mutex // held from the start of a batch to its end
}

// handshakeTLS returns a TLS connection over nc. A server passes its gate, which it has entered, and a client nil.
func handshakeTLS(ctx context.Context, nc net.Conn, cfg *tls.Config, gate handshakeGate) (*tlsConn, error) {
	// The handshake is not batched, so that a peer without credentials cannot make us hold a large buffer.
	c := &tlsConn{batch: &batchConn{Conn: nc}}
	if gate == nil {
		c.Conn = tls.Client(keylimit.Wrap(c.batch), cfg)
	} else {
		c.batch.Conn = &gatedConn{nc, gate}
		c.Conn = tls.Server(keylimit.Wrap(c.batch), cfg)
	}
	if err := c.HandshakeContext(ctx); err != nil {
		return nil, err
	}
	c.batch.enable(nc)
	return c, nil
}

// socket returns the connection that carries the records.
func (c *tlsConn) socket() net.Conn { return c.batch.Conn }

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
	c.batch.begin()
	for _, part := range parts {
		if _, err := c.Conn.Write(part); err != nil {
			_ = c.batch.end() // only to release the buffer
			return err
		}
	}
	return c.batch.end()
}

// Close omits the close_notify alert, which would wait for a peer that has stopped reading. Frames carry their length,
// so a truncation is detected without it.
func (c *tlsConn) Close() error { return c.socket().Close() }

// batchConn buffers the ciphertext beneath crypto/tls, which would otherwise make a system call for each record of
// 16 KiB. Unlike bufio, it holds its buffers only while they contain data.
type batchConn struct {
	net.Conn

	reader *socketReader // nil during the handshake, and in a tunnel, whose outer connection is buffered already
	in     pooledBuffer
	unread []byte // part of in

	// mu guards the rest. tlsConn.writeMu does not suffice, because crypto/tls also writes alerts from within Read.
	mu     sync.Mutex
	writer io.Writer
	out    pooledBuffer // acquired between begin and end
	unsent []byte       // the start of out
	err    error        // sticky, because the peer cannot decrypt anything that follows a lost record
}

// enable continues on nc, with buffers.
func (b *batchConn) enable(nc net.Conn) {
	b.Conn = nc
	b.in.pool = batchPool
	b.out.pool = batchPool
	b.reader = newSocketReader(nc, &b.in)
	b.writer = newSocketWriter(nc)
}

// NetConn supports [keylimit.NeedsRenewal].
func (b *batchConn) NetConn() net.Conn { return b.Conn }

func (b *batchConn) Read(p []byte) (int, error) {
	if b.reader == nil {
		return b.Conn.Read(p)
	}
	if len(b.unread) == 0 {
		n, err := b.reader.read()
		if err != nil {
			return 0, err
		}
		b.unread = b.in.buf[:n]
	}

	n := copy(p, b.unread)
	b.unread = b.unread[n:]
	if len(b.unread) == 0 {
		b.unread = nil // even an empty slice would keep the released buffer from being collected
		b.in.release()
	}
	return n, nil
}

func (b *batchConn) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.out.buf == nil {
		return b.Conn.Write(p)
	}
	if len(b.unsent)+len(p) > batchBytes {
		if err := b.flushLocked(); err != nil {
			return 0, err
		}
	}
	b.unsent = append(b.unsent, p...)
	return len(p), nil
}

// begin holds back writes until end is called or the buffer is full.
func (b *batchConn) begin() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.out.acquire()
	b.unsent = b.out.buf[:0]
}

func (b *batchConn) end() error {
	b.mu.Lock()
	defer b.mu.Unlock()
	err := b.flushLocked()
	b.unsent = nil
	b.out.release()
	return err
}

func (b *batchConn) flushLocked() error {
	if b.err == nil {
		_, b.err = b.writer.Write(b.unsent)
	}
	b.unsent = b.unsent[:0]
	return b.err
}
