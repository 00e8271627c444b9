package node

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	eventsKept  = 1000
	leaderEvery = time.Second // how often it is seen who leads
)

// events are the last things that happened to the cluster, as this node saw it.
type events struct {
	mu   sync.Mutex
	last uint64
	list []wire.Event // the oldest first
}

func (e *events) add(now time.Time, level, format string, args ...any) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if len(e.list) == eventsKept {
		e.list = slices.Delete(e.list, 0, eventsKept/10)
	}
	e.last++
	e.list = append(e.list, wire.Event{Seq: e.last, Time: now.UTC(), Level: level, Text: fmt.Sprintf(format, args...)})
}

// after returns the events behind a number.
func (e *events) after(seq uint64) []wire.Event {
	e.mu.Lock()
	defer e.mu.Unlock()
	i := slices.IndexFunc(e.list, func(v wire.Event) bool { return v.Seq > seq })
	if i < 0 {
		return []wire.Event{}
	}
	return slices.Clone(e.list[i:])
}

// observe notes what happens to the cluster until ctx ends.
func (n *Node) observe(ctx context.Context) error {
	select {
	case <-n.ready: // what it learns before that is old
	case <-ctx.Done():
		return nil
	}
	n.events.add(n.host.Now(), "info", "%s has started", n.self.ID)
	before, led := n.meta.Map(), ""
	for ctx.Err() == nil {
		wait, cancel := context.WithTimeout(ctx, leaderEvery)
		_, err := n.meta.WaitMap(wait, before.Epoch)
		<-wait.Done() // many maps may follow one another
		cancel()
		if err == nil {
			now := n.meta.Map()
			n.events.compare(n.host.Now(), before, now)
			before = now
		}
		if id, _ := n.meta.Leader(); string(id) != led && ctx.Err() == nil {
			if led = string(id); led == "" {
				n.events.add(n.host.Now(), "error", noLeader)
			} else {
				n.events.add(n.host.Now(), "info", "%s leads the metadata", led)
			}
		}
	}
	return nil
}

// compare notes what has changed from one map to another.
func (e *events) compare(now time.Time, before, after *placement.Map) {
	for _, old := range before.Nodes {
		if _, ok := after.Node(old.ID); !ok {
			e.add(now, "info", "%s was removed from the cluster", old.ID)
		}
	}
	for _, n := range after.Nodes {
		if old, ok := before.Node(n.ID); !ok {
			e.add(now, "info", "%s has joined the cluster", n.ID)
		} else if old.Boot != n.Boot {
			e.add(now, "info", "%s has started again", n.ID)
		}
	}
	for _, t := range after.Targets {
		if old, ok := before.Target(t.ID); ok && old.State != t.State {
			level, text := describeState(t.State)
			e.add(now, level, "target %d of %s %s", t.ID, t.Node, text)
		}
	}
	old, is := before.Health(), after.Health()
	e.count(now, old.Lost, is.Lost, "error", "placement groups cannot be read: nobody who has all of them answers", "all placement groups can be read again")
	e.count(now, old.Short, is.Short, "warn", "placement groups have too few copies", "all copies are there again")
	e.count(now, old.Moving, is.Moving, "info", "placement groups are being moved or copied", "all data is where it belongs")
}

func describeState(s placement.TargetState) (level, text string) {
	switch s {
	case placement.Down:
		return "error", "does not answer"
	case placement.Draining:
		return "info", "is being emptied"
	case placement.Out:
		return "warn", "is given up; what it held is copied from others"
	}
	return "info", "serves"
}

// count notes when there are some and when there are none any more.
func (e *events) count(now time.Time, before, after int, level, some, none string) {
	switch {
	case before == 0 && after > 0:
		e.add(now, level, "%d %s", after, some)
	case before > 0 && after == 0:
		e.add(now, "info", "%s", none)
	}
}
