package filesync

import "golang.org/x/sync/errgroup"

// Pool runs functions beside each other while it has room, and in their caller when it is full. So work that hands on
// work never waits for itself, and no more than the pool's jobs are ever under way.
type Pool chan struct{}

// NewPool returns a pool for jobs functions at a time, the caller's own among them.
func NewPool(jobs int) Pool { return make(Pool, max(jobs, 1)-1) }

// Go runs f, whose error becomes g's.
func (p Pool) Go(g *errgroup.Group, f func() error) {
	select {
	case p <- struct{}{}:
		g.Go(func() error {
			defer func() { <-p }()
			return f()
		})
	default:
		err := f()
		g.Go(func() error { return err })
	}
}
