package volume

import "context"

// Peek is like [Handle.ReadAt] for a mount's own needs. It ignores the access mode, is not accounted, and leaves
// the access time alone.
func (h *Handle) Peek(ctx context.Context, p []byte, off int64) (n int, err error) {
	for err = h.checkIO(ctx, true); n < len(p) && err == nil; {
		var got int
		got, err = h.readWithinSize(ctx, p[n:], off+int64(n))
		n += got
	}
	return n, err
}
