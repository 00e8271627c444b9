package volume

import "sync"

// fault is where a transfer in several pieces failed first. Bytes before it are done, once every piece has ended.
type fault struct {
	mu   sync.Mutex
	done int
	err  error
}

func newFault(n int) *fault { return &fault{done: n} }

// at notes that the byte at offset n could not be transferred.
func (f *fault) at(n int, err error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if n < f.done {
		f.done, f.err = n, err
	}
}

// before reports whether a piece that begins at lo still matters.
func (f *fault) before(lo int) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return lo < f.done
}

// result returns the bytes done before the first failure, and that failure.
func (f *fault) result() (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.done, f.err
}
