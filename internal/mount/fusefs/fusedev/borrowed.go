package fusedev

import (
	"sync"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/base/bufpool"
)

// Borrow returns the result of a read that a [Server] sends to the kernel straight from data. It takes over a
// reference to owner, which holds data.
func Borrow(data []byte, owner *bufpool.Buffer) fuse.ReadResult { return &borrowed{data, owner} }

type borrowed struct {
	data  []byte
	owner *bufpool.Buffer
}

// Bytes copies, because go-fuse may call Done before it uses the result.
func (b *borrowed) Bytes(buf []byte) ([]byte, fuse.Status) { return buf[:copy(buf, b.data)], fuse.OK }
func (b *borrowed) Size() int                              { return len(b.data) }
func (b *borrowed) Done()                                  { b.owner.Release() }

// borrowingFS carries borrowed results past go-fuse, which copies all that is not in the request's own buffer.
type borrowingFS struct {
	fuse.RawFileSystem
	results sync.Map // *borrowed by request ID
}

// Read shows go-fuse the unfilled buffer in place of a borrowed result, so that it writes the right header.
func (f *borrowingFS) Read(cancel <-chan struct{}, in *fuse.ReadIn, buf []byte) (fuse.ReadResult, fuse.Status) {
	result, status := f.RawFileSystem.Read(cancel, in, buf)
	if b, ok := result.(*borrowed); ok {
		f.results.Store(in.Unique, b)
		result = fuse.ReadResultData(buf[:b.Size()])
	}
	return result, status
}

// take returns what must replace the body of the response to a request, or nil. The caller must call its Done.
func (f *borrowingFS) take(h *fuse.InHeader) *borrowed {
	if h.Opcode != opRead {
		return nil
	}
	result, _ := f.results.LoadAndDelete(h.Unique)
	b, _ := result.(*borrowed)
	return b
}
