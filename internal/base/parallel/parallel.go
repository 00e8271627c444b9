// Package parallel runs the iterations of a loop concurrently.
package parallel

import "golang.org/x/sync/errgroup"

// ForEach calls f for each index below n, at most limit at a time, and waits for all calls.
func ForEach(n, limit int, f func(i int)) {
	var group errgroup.Group
	group.SetLimit(limit)
	for i := range n {
		group.Go(func() error {
			f(i)
			return nil
		})
	}
	_ = group.Wait() // no call returns an error
}
