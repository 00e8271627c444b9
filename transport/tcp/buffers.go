package tcp

import (
	"io"
	"net"
	"os"
	"sync"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/scheduler"
)

// A connection holds buffers only while data passes through it. Most connections of a node with
// thousands of clients are waiting.
var (
	framePool = newBufferPool(readBufferBytes)
	batchPool = newBufferPool(batchBytes)
	sendPool  = sync.Pool{New: func() any { return new(sendBuffers) }}
)

func newBufferPool(size int) *sync.Pool {
	return &sync.Pool{New: func() any { return new(make([]byte, size)) }}
}

// pooledBuffer is a buffer that can be returned to its pool between uses.
type pooledBuffer struct {
	pool *sync.Pool
	box  *[]byte
	buf  []byte // nil unless acquired
}

func (b *pooledBuffer) acquire() {
	if b.box == nil {
		b.box = b.pool.Get().(*[]byte)
		b.buf = *b.box
	}
}

func (b *pooledBuffer) release() {
	if b.box != nil {
		b.pool.Put(b.box)
		b.box = nil
		b.buf = nil
	}
}

// sendBuffers keeps a writer's two buffers in sendPool while the writer has nothing to send.
type sendBuffers struct{ backlog, spare []byte }

// socketReader reads a socket into a buffer that it does not hold while it waits. It makes the
// same system calls as [net.Conn.Read].
type socketReader struct {
	raw  syscall.RawConn
	into *pooledBuffer
	try  func(fd uintptr) bool // tryRead, bound once to avoid an allocation per read
	n    int
	err  error
}

// newSocketReader returns nil if c is not a plain socket.
func newSocketReader(c net.Conn, into *pooledBuffer) *socketReader {
	raw := findSocket(c)
	if raw == nil {
		return nil
	}
	s := &socketReader{raw: raw, into: into}
	s.try = s.tryRead
	return s
}

// read acquires the buffer, and reads at least one byte into its start.
func (s *socketReader) read() (int, error) {
	switch err := s.raw.Read(s.try); {
	case err != nil:
		return 0, err
	case s.err != nil:
		return 0, os.NewSyscallError("read", s.err)
	case s.n == 0:
		return 0, io.EOF
	}
	scheduler.RecordEvent()
	return s.n, nil
}

func (s *socketReader) tryRead(fd uintptr) (done bool) {
	s.into.acquire()
	for s.err = syscall.EINTR; s.err == syscall.EINTR; {
		s.n, s.err = scheduler.Read(int(fd), s.into.buf)
	}

	// Returning false parks the goroutine until the socket is readable, perhaps for minutes. net.Conn.Read would
	// hold the buffer all that time.
	if s.err == syscall.EAGAIN {
		s.into.release()
	}
	return s.err != syscall.EAGAIN
}

// socketWriter writes to a TCP socket with [scheduler.Write]. It is not safe for concurrent use.
type socketWriter struct {
	raw    syscall.RawConn
	try    func(fd uintptr) bool // tryWrite, bound once
	unsent []byte
	err    error
}

// newSocketWriter returns c itself if that is not a plain TCP socket.
func newSocketWriter(c net.Conn) io.Writer {
	s := &socketWriter{raw: findSocket(c)}
	s.try = s.tryWrite
	if _, isTCP := c.(*net.TCPConn); !isTCP || s.raw == nil {
		return c
	}
	return s
}

func (s *socketWriter) Write(p []byte) (n int, err error) {
	s.unsent = p
	err = s.raw.Write(s.try)
	if err == nil {
		err = os.NewSyscallError("write", s.err)
	}
	n = len(p) - len(s.unsent)
	s.unsent = nil
	return n, err
}

func (s *socketWriter) tryWrite(fd uintptr) (done bool) {
	for s.err = nil; len(s.unsent) > 0 && (s.err == nil || s.err == syscall.EINTR); {
		var n int
		n, s.err = scheduler.Write(int(fd), s.unsent)
		s.unsent = s.unsent[max(n, 0):]
	}
	return s.err != syscall.EAGAIN
}
