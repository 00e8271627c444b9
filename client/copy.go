package client

import (
	"io"
	"os"
)

// ReadFrom writes what r has at the file's position, many parts at once. Data is on its way as soon as r has given it.
func (f *File) ReadFrom(r io.Reader) (int64, error) {
	if f.h.Flags()&os.O_APPEND != 0 {
		return io.Copy(struct{ io.Writer }{f}, r)
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	n, readErr, err := f.h.WriteFrom(f.ctx, r, f.pos)
	f.pos += n
	if err != nil {
		return n, f.fail("write", err)
	}
	return n, readErr
}

// WriteTo implements io.WriterTo. It copies the file from the current offset to w, reading ahead
// while w is being written.
func (f *File) WriteTo(w io.Writer) (int64, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.ahead.Discard()
	n, err, writeErr := f.h.ReadInto(f.ctx, w, f.pos)
	f.pos += n
	if err != nil {
		return n, f.fail("read", err)
	}
	return n, writeErr
}
