package client

import (
	"io"
	"os"
)

// ReadFrom implements io.ReaderFrom. It copies r to the file at the current offset using concurrent
// writes. Data is sent as soon as r returns it, without waiting for a buffer to fill.
func (f *File) ReadFrom(r io.Reader) (int64, error) {
	if f.h.Flags()&os.O_APPEND != 0 {
		return io.Copy(struct{ io.Writer }{f}, r)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	n, readErr, err := f.h.WriteFrom(f.ctx, r, f.pos)
	f.pos += n
	if err != nil {
		return n, f.wrapError("write", err)
	}
	return n, readErr
}

// WriteTo implements io.WriterTo. It copies the file from the current offset to w, reading ahead
// while w is being written.
func (f *File) WriteTo(w io.Writer) (int64, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	n, err, writeErr := f.h.ReadInto(f.ctx, w, f.pos)
	f.pos += n
	if err != nil {
		return n, f.wrapError("read", err)
	}
	return n, writeErr
}
