package ucx

import "sync"

// watched is a value for whose change goroutines can wait.
type watched[T any] struct {
	mu      sync.Mutex
	value   T
	changed chan struct{}
}

// watch returns the value, and a channel that the next set closes.
func (w *watched[T]) watch() (T, <-chan struct{}) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.changed == nil {
		w.changed = make(chan struct{})
	}
	return w.value, w.changed
}

func (w *watched[T]) get() T {
	value, _ := w.watch()
	return value
}

func (w *watched[T]) set(value T) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.changed != nil {
		close(w.changed)
	}
	w.value = value
	w.changed = nil
}
