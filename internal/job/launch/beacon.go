package launch

import (
	"context"
	"crypto/rand"
	"errors"
	"net"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

// beacon is a port on which a coordinator accepts connections and does nothing else. The kernel thus tells agents what
// missing pings cannot: a suspended coordinator still accepts, a dead one refuses, and an outage is silent.
type beacon struct {
	ID   string
	Host string // set by the agent, to the source of the pings
	Port int
}

// openBeacon listens until ctx is canceled.
func openBeacon(ctx context.Context, loopback bool) (beacon, error) {
	addr := ":0"
	if loopback {
		addr = "127.0.0.1:0"
	}
	l, err := net.Listen("tcp", addr)
	if err != nil {
		return beacon{}, err
	}
	context.AfterFunc(ctx, func() { _ = l.Close() })
	go func() {
		for ctx.Err() == nil {
			if conn, err := l.Accept(); err == nil {
				go holdConn(ctx, conn)
			} else {
				backoff.Sleep(ctx, time.Second) // out of descriptors
			}
		}
	}()
	return beacon{ID: rand.Text(), Port: l.Addr().(*net.TCPAddr).Port}, nil
}

// holdConn closes conn when it fails or ctx is canceled.
func holdConn(ctx context.Context, conn net.Conn) {
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	_, _ = conn.Read(make([]byte, 1))
}

func dialBeacon(ctx context.Context, b beacon) (net.Conn, error) {
	dialer := net.Dialer{Timeout: pingTimeout, KeepAliveConfig: keepAlive}
	return dialer.DialContext(ctx, "tcp", localcluster.JoinPort(b.Host, b.Port))
}

// measureWait returns the time since start, for one attempt to reach a peer. The limit leaves out a suspension of this
// process, which says nothing about the peer.
func measureWait(start time.Time) time.Duration {
	return min(time.Since(start), pingTimeout+pingInterval)
}

// coordinatorWatch is an agent's view of its coordinator.
type coordinatorWatch struct {
	dial   func(context.Context, beacon) (net.Conn, error)
	pinged chan struct{} // holds a value if a ping has arrived since the last receive

	mu      sync.Mutex
	current beacon
	vacant  bool // another coordinator may take its place
}

func newCoordinatorWatch(b beacon) *coordinatorWatch {
	return &coordinatorWatch{dial: dialBeacon, pinged: make(chan struct{}, 1), current: b, vacant: b.ID == ""}
}

// admit records a ping, unless the agent serves another coordinator.
func (w *coordinatorWatch) admit(b beacon) (changed bool, _ error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if b.ID != w.current.ID && !w.vacant {
		return false, errors.New("the agent has another coordinator")
	}
	changed = b != w.current
	w.current = b
	w.vacant = false
	periodic.Wake(w.pinged)
	return changed, nil
}

func (w *coordinatorWatch) setVacant(vacant bool) beacon {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.vacant = vacant
	return w.current
}

// awaitPing reports whether a ping has arrived, or does within timeout.
func (w *coordinatorWatch) awaitPing(ctx context.Context, timeout time.Duration) bool {
	select {
	case <-w.pinged:
		return true
	case <-ctx.Done():
	case <-time.After(timeout):
	}
	return false
}

func (w *coordinatorWatch) takePing() bool {
	select {
	case <-w.pinged:
		return true
	default:
		return false
	}
}

// awaitLoss returns when the coordinator has ended or been silent for timeout, or when ctx is canceled.
func (w *coordinatorWatch) awaitLoss(ctx context.Context, timeout time.Duration) {
	defer w.setVacant(true)
	var reached, filtered beacon // the last one that has accepted; that has refused although its pings continued
	for silence := time.Duration(0); silence < timeout && ctx.Err() == nil; {
		start := time.Now()
		b := w.setVacant(silence > timeout/2) // agents do not time out at the same moment
		conn, err := w.dial(ctx, b)
		if err == nil {
			w.setVacant(false)
			holdConn(ctx, conn)
			reached = b
			silence = 0
			backoff.Sleep(ctx, 20*time.Millisecond)
			continue
		}
		if errors.Is(err, syscall.ECONNREFUSED) && b != filtered {
			w.takePing()
			if b == reached || !w.awaitPing(ctx, pingTimeout) {
				return
			}
			filtered = b // by a firewall
		}
		backoff.Sleep(ctx, pingInterval)
		silence += measureWait(start)
		if w.takePing() {
			silence = 0
		}
	}
}
