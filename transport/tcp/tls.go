package tcp

import (
	"cmp"
	"crypto/tls"
	"net"
	"sync"
)

// tlsConn is a TLS connection that batches the records of each Write into few system calls.
type tlsConn struct {
	*tls.Conn
	records *recordBuffer
}

func (s *tlsConn) Write(p []byte) (int, error) { return s.writeParts(p) }

// writeParts is like writev(2). The body of a buffered write has hundreds of parts.
func (s *tlsConn) writeParts(parts ...[]byte) (total int, err error) {
	s.records.cork()
	for i := 0; i < len(parts) && err == nil; i++ {
		var n int
		n, err = s.Conn.Write(parts[i])
		total += n
	}
	return total, cmp.Or(err, s.records.flush())
}

// Close omits the close_notify alert, which would wait 5 s for a peer that has stopped reading.
// Frames carry their length, so a truncation is detected without it.
func (s *tlsConn) Close() error { return s.records.Close() }

// recordBufferBytes is the size of socket reads and writes under TLS.
const recordBufferBytes = 128 << 10

// recordBuffer buffers the socket beneath crypto/tls, which would otherwise make a system call for
// each 16 KiB record.
type recordBuffer struct {
	net.Conn
	socket *socketReader // nil in a tunnel, whose reads are not buffered again
	in     pooledBuffer
	unread []byte // part of in

	mu     sync.Mutex
	corked bool
	out    pooledBuffer // held while corked
	unsent []byte       // start of out
}

func newRecordBuffer(nc net.Conn) *recordBuffer {
	r := &recordBuffer{Conn: nc, in: pooledBuffer{pool: recordPool}, out: pooledBuffer{pool: recordPool}}
	r.socket = newSocketReader(nc, &r.in)
	return r
}

func (r *recordBuffer) Read(p []byte) (int, error) {
	if r.socket == nil {
		return r.Conn.Read(p)
	}
	if len(r.unread) == 0 {
		n, err := r.socket.read()
		if err != nil {
			return 0, err
		}
		r.unread = r.in.buf[:n]
	}
	n := copy(p, r.unread)
	if r.unread = r.unread[n:]; len(r.unread) == 0 {
		r.unread = nil
		r.in.release()
	}
	return n, nil
}

func (r *recordBuffer) Write(p []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.corked {
		return r.Conn.Write(p)
	}
	if len(r.unsent)+len(p) > recordBufferBytes {
		if err := r.send(); err != nil {
			return 0, err
		}
	}
	r.unsent = append(r.unsent, p...)
	return len(p), nil
}

// cork buffers writes until flush is called or the buffer is full.
func (r *recordBuffer) cork() {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.corked {
		r.out.acquire()
		r.corked, r.unsent = true, r.out.buf[:0]
	}
}

func (r *recordBuffer) flush() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	err := r.send()
	r.corked, r.unsent = false, nil
	r.out.release()
	return err
}

func (r *recordBuffer) send() error {
	if len(r.unsent) == 0 {
		return nil
	}
	_, err := r.Conn.Write(r.unsent)
	r.unsent = r.unsent[:0]
	return err
}
