package client

import (
	"cmp"
	"io"
	"sync/atomic"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/periodic"
)

const (
	// ringBytes is the buffer of ReadFrom. Half of it holds several chunks, which one write sends in parallel.
	ringBytes = 32 << 20
	// streamReadBytes is the size of each read of a copy's source. It is small enough to be served by readahead.
	streamReadBytes = 1 << 20
	// maxEmptyReads is how many reads in a row may return neither data nor an error, as in package bufio.
	maxEmptyReads = 100
)

// ReadFrom implements io.ReaderFrom. It copies r to the file like [File.Write], and reads from r while it is writing.
// Data is sent as soon as r returns it, without waiting for a buffer to fill.
func (f *File) ReadFrom(r io.Reader) (int64, error) {
	b := &ring{Buffer: bufpool.Get(ringBytes), hasData: make(chan struct{}, 1), hasRoom: make(chan struct{}, 1)}
	defer b.Release()
	var writeErr error
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		writeErr = b.drain(f)
	}()
	readErr := b.fill(r, stopped)

	// The writer uses the pooled buffer until it stops, and still writes what was read before an error.
	<-stopped
	if readErr == io.EOF {
		readErr = nil
	}
	return b.written.Load(), cmp.Or(writeErr, readErr)
}

// ring passes bytes from one reader to one writer. A fast reader thus produces large writes.
type ring struct {
	*bufpool.Buffer
	read, written    atomic.Int64  // bytes so far
	hasData, hasRoom chan struct{} // signaled when read or written has grown; hasData is closed after the last read
}

// slice returns the storage of the stream from offset off up to end, or up to the point where it wraps.
func (b *ring) slice(off, end int64) []byte {
	start := off % ringBytes
	return b.B[start:min(start+end-off, ringBytes)]
}

// fill reads until r returns an error or stopped is closed.
func (b *ring) fill(r io.Reader, stopped <-chan struct{}) (err error) {
	defer close(b.hasData)
	emptyReads := 0
	for err == nil && !periodic.IsClosed(stopped) {
		// Each side advances only its own counter, after it is done with the bytes, so the ring needs no lock.
		off := b.read.Load()
		free := b.slice(off, min(b.written.Load()+ringBytes, off+streamReadBytes))
		if len(free) == 0 {
			// A writer that has failed frees no more space.
			select {
			case <-b.hasRoom:
			case <-stopped:
			}
			continue
		}

		// A reader may return data together with an error, or neither. The latter must not make us spin forever.
		var n int
		n, err = r.Read(free)
		if n > 0 {
			emptyReads = 0
			b.read.Add(int64(n))
			periodic.Wake(b.hasData)
			continue
		}
		emptyReads++
		if emptyReads == maxEmptyReads && err == nil {
			err = io.ErrNoProgress
		}
	}
	return err
}

// drain writes all that fill reads, up to the first error.
func (b *ring) drain(w io.Writer) error {
	for range b.hasData {
		for off := b.written.Load(); off < b.read.Load(); periodic.Wake(b.hasRoom) {
			// A write takes at most half of the ring, so that fill can use the other half meanwhile.
			n, err := w.Write(b.slice(off, min(b.read.Load(), off+ringBytes/2)))
			off = b.written.Add(int64(n))
			if err != nil {
				return err
			}
		}
	}
	return nil
}

// WriteTo implements io.WriterTo. It copies the file to w like [File.Read], reading ahead while w is being written.
func (f *File) WriteTo(w io.Writer) (int64, error) {
	buf := bufpool.Get(streamReadBytes)
	defer buf.Release()

	// The wrappers hide WriteTo and ReadFrom. Otherwise io.CopyBuffer would call this method again, or ignore buf.
	return io.CopyBuffer(struct{ io.Writer }{w}, struct{ io.Reader }{f}, buf.B)
}
