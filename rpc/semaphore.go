package rpc

import (
	"container/list"
	"sync"
	"sync/atomic"
)

// fastSemaphore is a weighted FIFO semaphore that takes no lock unless it is exhausted. Every call of a
// server passes through several, so the mutex of x/sync's would serialize all cores. That gain is unmeasured: on two
// cores, it takes under 0.1 % of the CPU time with or without the lock.
type fastSemaphore struct {
	free    atomic.Int64
	waiting atomic.Int64 // waiters.Len()

	mu      sync.Mutex
	waiters list.List // of *semaphoreWaiter
}

type semaphoreWaiter struct {
	n     int64
	grant func()        // called once it holds n units; must not block
	call  *call         // if it waits for a worker
	elem  *list.Element // nil once granted
}

func newFastSemaphore(size int64) *fastSemaphore {
	s := &fastSemaphore{}
	s.free.Store(size)
	return s
}

// TryAcquire takes n units if they are free and nobody waits.
func (s *fastSemaphore) TryAcquire(n int64) bool { return s.waiting.Load() == 0 && s.take(n) }

func (s *fastSemaphore) take(n int64) bool {
	for {
		if free := s.free.Load(); free < n {
			return false
		} else if s.free.CompareAndSwap(free, free-n) {
			return true
		}
	}
}

// Release returns n units. No wake-up is lost: it writes free before it reads waiting, and enqueue
// does the reverse.
func (s *fastSemaphore) Release(n int64) {
	s.free.Add(n)
	if s.waiting.Load() > 0 {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.grantLocked()
	}
}

// passOn gives the caller's unit to the oldest waiter, which it returns instead of calling grant. If
// nobody waits, it releases the unit and returns nil. All waiters must need one unit.
func (s *fastSemaphore) passOn() (w *semaphoreWaiter) {
	if s.waiting.Load() > 0 {
		s.mu.Lock()
		if e := s.waiters.Front(); e != nil {
			w = e.Value.(*semaphoreWaiter)
			s.removeLocked(w)
		}
		s.mu.Unlock()
	}
	if w == nil {
		s.Release(1)
	}
	return w
}

// enqueue grants w its units now or when its turn comes.
func (s *fastSemaphore) enqueue(w *semaphoreWaiter) {
	s.mu.Lock()
	defer s.mu.Unlock()
	w.elem = s.waiters.PushBack(w)
	s.waiting.Add(1)
	s.grantLocked()
}

// cancel withdraws w, or returns its units if they have been granted meanwhile.
func (s *fastSemaphore) cancel(w *semaphoreWaiter) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if w.elem == nil {
		s.free.Add(w.n)
	} else {
		s.removeLocked(w)
	}
	s.grantLocked()
}

func (s *fastSemaphore) removeLocked(w *semaphoreWaiter) {
	s.waiters.Remove(w.elem)
	s.waiting.Add(-1)
	w.elem = nil
}

func (s *fastSemaphore) grantLocked() {
	for s.waiters.Len() > 0 {
		w := s.waiters.Front().Value.(*semaphoreWaiter)
		if !s.take(w.n) {
			return
		}
		s.removeLocked(w)
		w.grant()
	}
}
