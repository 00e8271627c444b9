package control

import (
	"context"
	"crypto/rand"
	"crypto/subtle"
	"errors"
	"io"
	"net"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/base/preauth"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

const (
	// PingInterval bounds the age of a node's events and of its list of uncommitted files. PingTimeout allows for a
	// lost packet or a busy host.
	PingInterval = time.Second
	PingTimeout  = timing.PeerSilence

	// LostAfter is how long an agent may be silent before nothing waits for it any more. It can still return. It
	// takes two pings that time out, and leaves most of Slurm's usual 30 s between SIGTERM and SIGKILL for
	// stage-out.
	LostAfter = 2*PingTimeout + PingInterval
)

// LivenessPort is a port on which a coordinator accepts connections and does nothing else. The kernel thus tells agents
// what missing pings cannot: a suspended coordinator still accepts, a dead one refuses, and an outage is silent.
type LivenessPort struct {
	ID   string // random and known only within the job, so it also serves as the password of the port
	Host string // if the liveness port listens on all addresses, the agent sets it to the source of the pings
	Port int
}

// OpenLivenessPort listens until ctx is canceled. device names the job's network interface, or is empty.
func OpenLivenessPort(ctx context.Context, loopback bool, device string) (LivenessPort, error) {
	b := LivenessPort{ID: rand.Text()}
	if device != "" {
		// A coordinator on a login node may lack the interface of the compute nodes. It cannot tell at which of its
		// addresses they reach it, and so listens on all.
		if ip, err := FindInterfaceIP(device); err == nil {
			b.Host = ip
		}
	} else if loopback {
		b.Host = "127.0.0.1"
	}
	socket, err := net.Listen("tcp", localcluster.JoinPort(b.Host, 0))
	if err != nil {
		return LivenessPort{}, err
	}
	b.Port = socket.Addr().(*net.TCPAddr).Port

	// Any user on the network can connect, and connections are held for the whole job. Without a limit on those that
	// have not sent the ID, they could use up the descriptors that this process needs for stage-out.
	l := preauth.Listen(socket, preauth.DefaultLimit())
	context.AfterFunc(ctx, func() { _ = l.Close() })
	go func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			go b.holdAgent(ctx, conn)
		}
	}()
	return b, nil
}

// holdAgent keeps conn open if its peer sends the liveness port's ID.
func (b LivenessPort) holdAgent(ctx context.Context, conn net.Conn) {
	id := make([]byte, len(b.ID))
	if _, err := io.ReadFull(conn, id); err != nil || subtle.ConstantTimeCompare(id, []byte(b.ID)) != 1 {
		_ = conn.Close()
		return
	}
	preauth.Find(conn).Admit()
	holdConn(ctx, conn)
}

// holdConn closes conn when it fails or ctx is canceled.
func holdConn(ctx context.Context, conn net.Conn) {
	defer conn.Close()
	unregister := context.AfterFunc(ctx, func() { _ = conn.Close() })
	defer unregister()
	_, _ = conn.Read(make([]byte, 1))
}

func dialLivenessPort(ctx context.Context, b LivenessPort) (net.Conn, error) {
	dialer := net.Dialer{Timeout: PingTimeout, KeepAliveConfig: KeepAlive}
	conn, err := dialer.DialContext(ctx, "tcp", localcluster.JoinPort(b.Host, b.Port))
	if err != nil {
		return nil, err
	}

	// TLS would need a response, which a suspended coordinator cannot give. If the write fails, the port has still
	// accepted, and the caller notices the broken connection when it reads.
	_, _ = io.WriteString(conn, b.ID)
	return conn, nil
}

// MeasureWait returns the time since start, for one attempt to reach a peer. The limit leaves out a suspension of this
// process, which says nothing about the peer.
func MeasureWait(start time.Time) time.Duration {
	return min(time.Since(start), PingTimeout+PingInterval)
}

// Watch is an agent's view of its coordinator. Rank 0 and the other instances also watch each other with it.
type Watch struct {
	dial   func(context.Context, LivenessPort) (net.Conn, error)
	pinged chan struct{} // holds a value if a ping has arrived since the last receive

	mu      sync.Mutex
	current LivenessPort
	vacant  bool // another coordinator may replace current
}

// NewWatch returns a watch of b. If b is zero, the first ping that it admits says what to watch.
func NewWatch(b LivenessPort) *Watch {
	return &Watch{dial: dialLivenessPort, pinged: make(chan struct{}, 1), current: b, vacant: b.ID == ""}
}

// Admit records a ping, unless the agent serves another coordinator.
func (w *Watch) Admit(b LivenessPort) (changed bool, _ error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if b.ID != w.current.ID && !w.vacant {
		return false, ErrOtherCoordinator
	}
	changed = b != w.current
	w.current = b
	w.vacant = false
	w.NotePing()
	return changed, nil
}

// Serves reports whether the agent may carry out the requests of the coordinator whose liveness port has that ID.
func (w *Watch) Serves(id string) bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return id == w.current.ID || w.vacant
}

// NotePing records another sign of life of the watched process.
func (w *Watch) NotePing() { periodic.Wake(w.pinged) }

func (w *Watch) setVacant(vacant bool) LivenessPort {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.vacant = vacant
	return w.current
}

// AwaitPing reports whether a ping has arrived, or does within timeout.
func (w *Watch) AwaitPing(ctx context.Context, timeout time.Duration) bool {
	select {
	case <-w.pinged:
		return true
	case <-ctx.Done():
	case <-time.After(timeout):
	}
	return false
}

// TakePing reports whether a ping has arrived since the last call of TakePing or AwaitPing.
func (w *Watch) TakePing() bool {
	select {
	case <-w.pinged:
		return true
	default:
		return false
	}
}

// AwaitLoss returns when the coordinator has ended or been silent for timeout, or when ctx is canceled.
func (w *Watch) AwaitLoss(ctx context.Context, timeout time.Duration) {
	// Once the coordinator counts as lost, admit must accept the ping of a new one, which may be this agent.
	defer w.setVacant(true)

	// reached is the last liveness port that has accepted a connection. filtered is the last that has refused one
	// although its pings continued.
	var reached, filtered LivenessPort
	for silence := time.Duration(0); silence < timeout && ctx.Err() == nil; {
		start := time.Now()

		// Agents do not time out at the same moment. The first to do so tries to take over, and gives up if any
		// other refuses it. So an agent admits a new coordinator from half of its own timeout on.
		b := w.setVacant(silence > timeout/2)
		conn, err := w.dial(ctx, b)
		if err == nil {
			// The coordinator exists, even if it is suspended and sends no pings. The end of the connection could
			// mean its death or an outage, and the next dial shows which. The pause keeps this loop from spinning
			// if connections are closed at once.
			w.setVacant(false)
			holdConn(ctx, conn)
			reached = b
			silence = 0
			const redialDelay = 20 * time.Millisecond // short, since it delays a takeover
			backoff.Sleep(ctx, redialDelay)
			continue
		}

		// A refusal from a port that has accepted before means that the process is gone. From one that never has,
		// it could also come from a firewall, and a takeover would end a healthy job. A new ping settles that. One
		// that is already pending may be from before the death, and is discarded.
		if errors.Is(err, syscall.ECONNREFUSED) && b != filtered {
			w.TakePing()
			if b == reached || !w.AwaitPing(ctx, PingTimeout) {
				return
			}
			filtered = b
		}

		// The liveness port says nothing, so only pings show that the coordinator lives. Silence is added up per
		// attempt instead of read from the clock, so that it does not include a suspension of the whole job.
		backoff.Sleep(ctx, PingInterval)
		silence += MeasureWait(start)
		if w.TakePing() {
			silence = 0
		}
	}
}
