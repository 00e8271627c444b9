package e2e

import (
	"context"
	"flag"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/support/proctree"
	"github.com/benchfs/benchfs/transport"
)

var scaleClients = flag.Int("clients", 10_000, "sessions in BenchmarkScaleClients")

// BenchmarkScaleClients holds many connections to one node with the default limits, each with a session,
// and reports the resources of the daemon and its metrics store while they are idle. The clients are RPC
// clients in this process that connect in a burst, as after a failover, and then send what an idle library
// client or mount sends. It fails if a request does, or if a session would have expired with the default
// timeout. Run it with -benchtime 1x.
func BenchmarkScaleClients(b *testing.B) {
	const window = 3 * keepAliveInterval // the default session timeout
	clients := *scaleClients
	// More than the server has room for among its pending handshakes. With many more, this process would
	// spend its CPU time on dials that time out in its own run queue.
	const burst = 1500
	for _, tt := range []struct {
		name, flag string
		mounts     bool
	}{{"library", "--insecure", false}, {"mounts", "--insecure", true}, {"tls", "--tls", false}} {
		b.Run(tt.name, func(b *testing.B) {
			// The keep-alives have the default rate, but an overloaded machine must not lose the first
			// sessions while it connects the rest.
			c := upWithFlags(b, Build(b), 1, []string{tt.flag}, "BENCHFS_CLUSTER_SESSION_TIMEOUT=1h",
				"BENCHFS_NETWORK_IDLE_TIMEOUT=1h")
			c.residentMB(0) // waits for the store, so that its start is not charged to the clients
			before := sampleDaemon(b, c.PID(0))
			crowd := &idleClients{
				network: c.Transport(), addr: c.Servers[0], mounts: tt.mounts, connected: make(chan struct{}),
			}
			ctx, cancel := context.WithCancel(b.Context())
			defer crowd.running.Wait()
			defer cancel()
			var g errgroup.Group
			g.SetLimit(burst)
			for range clients {
				g.Go(func() error { return crowd.add(ctx) })
			}
			if err := g.Wait(); err != nil {
				b.Fatal(err)
			}
			close(crowd.connected)
			connecting := time.Since(before.at)
			time.Sleep(keepAliveInterval)
			start, replies := sampleDaemon(b, c.PID(0)), crowd.replies.Load()
			crowd.renewed.Clear()
			time.Sleep(window)
			end := sampleDaemon(b, c.PID(0))
			replies = crowd.replies.Load() - replies
			renewed := 0
			for range crowd.renewed.Range {
				renewed++
			}
			if failures := crowd.failures.Load(); failures > 0 || renewed < clients || int(end.descriptors) < clients {
				b.Fatalf("%d clients: %d failed requests, %d sessions renewed in %s, %.0f descriptors",
					clients, failures, renewed, window, end.descriptors)
			}
			seconds := end.at.Sub(start.at).Seconds()
			b.ReportMetric(0, "ns/op")
			b.ReportMetric(connecting.Seconds(), "connect-s")
			b.ReportMetric(end.rss/(1<<20), "RSS-MiB")
			b.ReportMetric((end.rss-before.rss)/float64(clients)/(1<<10), "KiB/client")
			b.ReportMetric(end.descriptors, "descriptors")
			b.ReportMetric(100*(end.cpu-start.cpu)/seconds, "idle-CPU-%")
			b.ReportMetric(float64(replies)/seconds, "requests/s")
		})
	}
}

type daemonSample struct {
	at                    time.Time
	rss, descriptors, cpu float64 // bytes, a count and seconds
}

func sampleDaemon(b *testing.B, pid int) daemonSample {
	p, err := procfs.NewProc(pid)
	if err != nil {
		b.Fatal(err)
	}
	tree := proctree.List(pid)
	at := time.Now()
	descriptors, err := p.FileDescriptorsLen()
	if err != nil {
		b.Fatal(err)
	}
	return daemonSample{at, float64(proctree.ResidentBytes(tree)), float64(descriptors), proctree.CPUSeconds(tree)}
}

const keepAliveInterval = 5 * time.Second // a third of the default session timeout

// idleClients are sessions that only keep themselves alive, each on its own connection.
type idleClients struct {
	network           transport.Transport
	addr              string
	mounts            bool
	connected         chan struct{} // closed when all sessions are open
	running           sync.WaitGroup
	renewed           sync.Map // the sessions with a successful keep-alive
	replies, failures atomic.Int64
}

// add opens a session, which runs until ctx is canceled.
func (x *idleClients) add(ctx context.Context) error {
	calls := rpc.NewClient(rpc.ClientConfig{Transport: x.network})
	x.running.Go(func() {
		<-ctx.Done()
		_ = calls.Close()
	})
	mutate := func(session uint64, cmd command.Command) (r *wire.MutateReply, err error) {
		for range 100 {
			r, err = rpc.Call(ctx, calls, x.addr, wire.Mutate(cmd.Kind()),
				&command.Entry{Session: session, Cmd: cmd})
			if err == nil {
				break
			}
			time.Sleep(time.Second)
		}
		return r, err
	}
	r, err := mutate(0, &command.SessionOpen{Client: "idle"})
	if err == nil && x.mounts {
		_, err = mutate(r.Session, &command.RegisterMount{})
	}
	if err == nil {
		x.running.Go(func() { x.keepAlive(ctx, calls, r.Session) })
	}
	return err
}

func (x *idleClients) count(err error) {
	if err == nil {
		x.replies.Add(1)
	} else {
		x.failures.Add(1)
	}
}

func (x *idleClients) keepAlive(ctx context.Context, calls *rpc.Client, session uint64) {
	select {
	case <-ctx.Done():
		return
	case <-x.connected:
	}
	time.Sleep(rand.N(keepAliveInterval))
	if x.mounts {
		x.stream(ctx, calls, session)
		return
	}
	for tick := time.Tick(keepAliveInterval); ctx.Err() == nil; <-tick {
		_, err := rpc.Call(ctx, calls, x.addr, wire.KeepAlive, &wire.KeepAliveRequest{Session: session})
		x.count(err)
		if err == nil {
			x.renewed.Store(session, nil)
		}
	}
}

func (x *idleClients) stream(ctx context.Context, calls *rpc.Client, session uint64) {
	for term := uint64(0); ctx.Err() == nil; {
		req := &wire.StreamRequest{Session: session, Term: term, Wait: true}
		r, err := rpc.Call(ctx, calls, x.addr, wire.Stream, req)
		x.count(err)
		if err == nil {
			term = r.Term
			x.renewed.Store(session, nil)
		} else {
			time.Sleep(time.Second)
		}
	}
}
