package rpc

// maxHops limits the nesting depth of calls. A client's call has hop 0, calls made by its handler have hop 1, and
// so on. A server-side copy needs four: the source, the destination's head, its second replica and the remaining
// ones.
const maxHops = 4

// minHeadBytes is the least per-hop memory budget for the heads of requests in flight. It is a judgment, and fits four
// of the largest heads or about 6,000 small calls.
const minHeadBytes = 4 << 20

// FitBodyBytes returns the [ServerConfig.BodyBytes] with which all memory budgets of a server add up to total bytes.
// Below 288 MiB, their lower bounds make the sum larger.
func FitBodyBytes(total int64) int64 {
	// The ratios are those of newWorkerPool. Replies have one budget for all hops.
	const heads, bodies, parkedHeads, parkedBodies, replies = 0.25, 1, 2, 1, 1
	return total / (maxHops*(heads+bodies+parkedHeads+parkedBodies) + replies)
}

// workerPool holds the workers and memory budgets for one hop. A call only waits for calls of a
// higher hop, and each hop has its own pool and connections, so nodes that call each other cannot
// deadlock on these resources.
type workerPool struct {
	heads, bodies             memoryBudget // request memory
	parkedHeads, parkedBodies memoryBudget // the same for parked calls; never waited for
	window                    forwardWindow
	workers                   *fastSemaphore
}

func newWorkerPool(cfg ServerConfig, onPressure func()) *workerPool {
	// The ratios are judgments. The window takes only half of the budget for bodies, so that calls that wait for
	// other nodes leave memory for those that do not.
	return &workerPool{
		heads:        newMemoryBudget(max(cfg.BodyBytes/4, minHeadBytes), onPressure),
		bodies:       newMemoryBudget(cfg.BodyBytes, onPressure),
		parkedHeads:  newMemoryBudget(max(2*cfg.BodyBytes, minParkedBytes), nil),
		parkedBodies: newMemoryBudget(cfg.BodyBytes, nil),
		window:       forwardWindow{size: cfg.BodyBytes / 2},
		workers:      newFastSemaphore(int64(cfg.Workers)),
	}
}

// submit starts a worker for c, or queues c if all workers are busy.
func (p *workerPool) submit(c *call) {
	if p.workers.TryAcquire(1) {
		go p.runWorker(c)
		return
	}
	c.queued = true
	p.workers.enqueue(&semaphoreWaiter{n: 1, call: c, grant: func() { go p.runWorker(c) }})
}

// runWorker executes c and then drains the queue.
func (p *workerPool) runWorker(c *call) {
	for c.run() {
		next := p.workers.passOn()
		if next == nil {
			return
		}
		c = next.call
	}
}

// handOff passes a worker slot to the oldest queued call, or frees it.
func (p *workerPool) handOff() { p.workers.Release(1) }
