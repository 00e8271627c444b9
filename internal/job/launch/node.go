package launch

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/spawn"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/volume"
)

// node is a coordinator's handle on an agent. It is a [transfer.Worker].
type node struct {
	control.Hello
	http        *http.Client
	coordinator string // see [control.Peer]

	pinging sync.Mutex          // held during a ping
	seen    control.EventCursor // guarded by pinging

	launcher     *spawn.Launcher             // of the latest agent, if it has its own in this process
	relaunch     func(context.Context) error // nil if this process cannot replace the agent
	relaunching  sync.Mutex                  // held during relaunch
	isUnattached bool                        // given up before the first ping, so its agent cleans up by itself

	// mu guards the fields below.
	mu       sync.Mutex
	contact  context.Context    // canceled when the node is lost, and nil until it responds again
	lose     context.CancelFunc // nil until the agent has first accepted a ping
	lostAt   time.Time          // when contact was last cleared; zero if the agent has never responded
	taken    bool               // the agent has left this coordinator for another; the node is then also lost
	lastPing control.PingReply
	pingErr  error             // of the latest ping
	mountEnd string            // see group.recordMountEnd
	state    control.NodeState // what a relaunched agent must know
	stopped  bool              // an agent has been told to clean up, so its exit needs no relaunch

	pageReports  volume.PageReports // of its mount, as of the latest check
	knownReports uint64             // how many of those had ended before the drain's current snapshot
}

func (n *node) peer() control.Peer {
	return control.Peer{Addr: n.Control, HTTP: n.http, Coordinator: n.coordinator}
}

func (n *node) update(f func()) {
	n.mu.Lock()
	defer n.mu.Unlock()
	f()
}

func (n *node) isStopped() (stopped bool) {
	n.update(func() { stopped = n.stopped })
	return stopped
}

func (n *node) markReached(r control.PingReply) {
	n.update(func() {
		// If agent and mount were killed together, the next agent does not know what the mount was changing.
		if r.MountEnd == control.AgentDied && len(r.Uncommitted) == 0 {
			r.Uncommitted = n.lastPing.Uncommitted
		}
		n.lastPing = r
		n.taken = false
		if n.contact == nil {
			n.contact, n.lose = context.WithCancel(context.Background())
		}
	})
}

// hasServed reports whether the agent has ever accepted this coordinator.
func (n *node) hasServed() (yes bool) {
	n.update(func() { yes = n.lose != nil })
	return yes
}

func (n *node) markLost() { n.update(n.dropContactLocked) }

func (n *node) dropContactLocked() {
	if n.contact != nil {
		n.lose()
		n.contact = nil
		n.lostAt = time.Now()
	}
}

// isLostFor reports whether the node has been lost for at least d. That holds for one that has never responded.
func (n *node) isLostFor(d time.Duration) (yes bool) {
	n.update(func() { yes = n.contact == nil && time.Since(n.lostAt) >= d })
	return yes
}

// markTaken records that the agent has refused a request because it serves another coordinator. The node is then lost
// to this one, which the pings would take seconds to conclude.
func (n *node) markTaken() {
	n.update(func() {
		// An agent that has never served this coordinator may still be serving the previous one. If that counted, a
		// successor and the coordinator that it replaces could each leave the job to the other.
		if n.lose == nil {
			return
		}
		n.dropContactLocked()
		n.taken = true
	})
}

func (n *node) isTaken() (taken bool) {
	n.update(func() { taken = n.taken })
	return taken
}

func (n *node) getContact() (contact context.Context) {
	n.update(func() { contact = n.contact })
	return contact
}

func (n *node) isLost() bool { return n.getContact() == nil }

func (n *node) getLastPing() (r control.PingReply) {
	n.update(func() { r = n.lastPing })
	return r
}

func (n *node) getPingErr() (err error) {
	n.update(func() { err = n.pingErr })
	return err
}

func (n *node) getMountEnd() (reason string) {
	n.update(func() { reason = n.mountEnd })
	return reason
}

// Do implements [transfer.Worker].
func (n *node) Do(ctx context.Context, t transfer.Task) (transfer.Result, error) {
	r, err := call(ctx, n, control.MethodStage, t)
	if err != nil {
		err = fmt.Errorf("%s: %w", n.Node, err)
	}
	return r, err
}

// launch starts an agent in place of the previous one, sends it p and waits for its answer.
func (n *node) launch(ctx context.Context, a spawn.Allocation, program string, p control.Plan) (control.Hello, error) {
	h, next, err := a.StartAgent(ctx, program, p)
	if err != nil {
		return h, err
	}
	n.launcher.Close(0)
	n.launcher = next
	return h, nil
}
