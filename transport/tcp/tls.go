package tcp

import (
	"bufio"
	"crypto/tls"
	"net"
	"sync"
)

// tlsConn is a TLS connection that batches the records of each Write into few system calls.
type tlsConn struct {
	*tls.Conn
	records *recordBuffer
}

func (s *tlsConn) Write(p []byte) (int, error) {
	s.records.cork()
	n, err := s.Conn.Write(p)
	if flushErr := s.records.flush(); err == nil {
		err = flushErr
	}
	return n, err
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
	in *bufio.Reader

	mu     sync.Mutex
	corked bool
	out    []byte
}

func newRecordBuffer(nc net.Conn) *recordBuffer {
	return &recordBuffer{Conn: nc, in: bufio.NewReaderSize(nc, recordBufferBytes)}
}

func (r *recordBuffer) Read(p []byte) (int, error) { return r.in.Read(p) }

func (r *recordBuffer) Write(p []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.corked {
		return r.Conn.Write(p)
	}
	if len(r.out)+len(p) > recordBufferBytes {
		if err := r.send(); err != nil {
			return 0, err
		}
	}
	r.out = append(r.out, p...)
	return len(p), nil
}

// cork buffers writes until flush is called or the buffer is full.
func (r *recordBuffer) cork() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.corked = true
}

func (r *recordBuffer) flush() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.corked = false
	return r.send()
}

func (r *recordBuffer) send() error {
	if len(r.out) == 0 {
		return nil
	}
	_, err := r.Conn.Write(r.out)
	r.out = r.out[:0]
	return err
}
