package metaserver

import (
	"context"
	"errors"
	"fmt"
	"math"
	"runtime"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

// crowd is a leader without a network, and mounts that all use the same files. Each has CapRead and an
// open handle on input, a write delegation and a locked range on output, and a share of one rate limit.
type crowd struct {
	*leader
	ctx           context.Context
	input, output posix.Ino
	ids           []uint64 // of the sessions
	usage         []wire.Usage
	reportSeq     atomic.Uint64
}

func newCrowd(tb testing.TB, sessions int) *crowd {
	check := func(err error) {
		tb.Helper()
		if err != nil {
			tb.Fatal(err)
		}
	}
	var s *Server
	ctx := tb.Context()
	_, network := raft.NewInmemTransport("node0")
	meta, err := metadata.Open(ctx, metadata.Config{
		FS: memfs.New(), Dir: "/metadata", Node: placement.Node{ID: "node0", Addr: "node0"}, Transport: network,
		Ephemeral: true, SnapshotBytes: 1 << 40,
		OnApply: func(h *command.Header, touched []state.Modification) { s.OnChange(h, touched) },
	})
	check(err)
	tb.Cleanup(func() { check(meta.Close()) })
	s = New(Config{
		AnnounceExpiry: func(context.Context, []string) {},

		Registerer: prometheus.NewRegistry(), MaxCapabilities: 1 << 20,
		Meta: meta, Zones: zones.New(10), Log: zap.NewNop(), SessionTimeout: time.Hour,
		LeaseDuration: func() time.Duration { return time.Minute },
	})
	s.SetLimits([]config.Limit{{Filter: "job", Name: "*", ByteRate: 1 << 30}})
	check(meta.Raft.Bootstrap(ctx))
	c := &crowd{
		ctx: ctx, ids: make([]uint64, sessions),
		usage: []wire.Usage{{Filter: "job", Name: "job", Counters: new(zones.Counters).Snapshot()}},
	}
	c.leader, err = s.leader.Await(ctx)
	check(err)
	for name, ino := range map[string]*posix.Ino{"input": &c.input, "output": &c.output} {
		r, err := c.mutate(ctx,
			&command.Entry{Cmd: &command.Create{At: command.At{Dir: posix.RootIno, Path: name}, Mode: 0o644}})
		check(err)
		*ino = r.Attr.Ino
	}
	for _, step := range []func(int) error{c.mount, c.openOutput, c.acquireWrite, c.lookUp, c.renew} {
		var g errgroup.Group
		g.SetLimit(256)
		for i := range sessions {
			g.Go(func() error { return step(i) })
		}
		check(g.Wait())
	}
	return c
}

func (c *crowd) do(i int, cmd command.Command) error {
	_, err := c.mutate(c.ctx, &command.Entry{Session: c.ids[i], Cmd: cmd})
	return err
}

func (c *crowd) mount(i int) error {
	r, err := c.mutate(c.ctx, &command.Entry{Cmd: &command.SessionOpen{}})
	if err != nil {
		return err
	}
	c.ids[i] = r.Session
	return errors.Join(c.do(i, &command.RegisterMount{}), c.lock(i, command.WriteLock), c.open(i))
}

// openOutput skips the recall with which the leader would ask other writers for the size.
func (c *crowd) openOutput(i int) error {
	apply := func(cmd command.Command) error {
		r, err := c.cfg.Meta.Apply(c.ctx, &command.Entry{Session: c.ids[i], Cmd: cmd})
		if err == nil && r.Errno != 0 {
			err = r.Errno
		}
		return err
	}
	// the first one gets an exclusive delegation
	return errors.Join(apply(&command.OpenWrite{At: command.At{Dir: c.output}}),
		apply(&command.ReportWrites{Files: []command.WriteReport{{Ino: c.output, Return: math.MaxUint64}}}))
}

func (c *crowd) acquireWrite(i int) error {
	return c.do(i, &command.AcquireWrite{Ino: c.output, End: 1})
}

func (c *crowd) lock(i int, kind uint8) error {
	return c.do(i, &command.Lock{Ino: c.output, Type: kind, Start: int64(i) << 20, End: int64(i+1)<<20 - 1})
}

func (c *crowd) open(i int) error {
	_, err := c.lookup(c.ctx, &wire.LookupRequest{At: command.At{Dir: c.input}, Session: c.ids[i], Open: true})
	return err
}

func (c *crowd) lookUp(i int) error {
	c.caps.Renew(c.ids[i], 0, time.Now())
	r, err := c.lookup(c.ctx,
		&wire.LookupRequest{At: command.At{Dir: posix.RootIno, Path: "input"}, Session: c.ids[i], Grant: true})
	if err == nil && !r.Caps.Has(wire.CapAttrs) {
		err = syscall.ENOLCK
	}
	return err
}

func (c *crowd) renew(i int) error {
	report := wire.UsageReport{Client: c.ids[i], Seq: c.reportSeq.Add(1), Usage: c.usage}
	r, err := c.keepAlive(c.ctx, &wire.KeepAliveRequest{Session: c.ids[i], Term: c.term.Number(), Report: report})
	if err == nil && (len(r.Limits) != 1 || r.Limits[0].Bytes == 0) {
		err = fmt.Errorf("limits %+v", r.Limits)
	}
	return err
}

// crowdRequests are what session i may do, any number of times.
var crowdRequests = []struct {
	name string
	run  func(c *crowd, i int) error
}{
	{"granting-lookup", (*crowd).lookUp},
	{"keep-alive", (*crowd).renew},
	{"unlock+lock", func(c *crowd, i int) error {
		return errors.Join(c.lock(i, command.Unlock), c.lock(i, command.WriteLock))
	}},
	{"close+open", func(c *crowd, i int) error {
		_, err := c.keepAlive(c.ctx,
			&wire.KeepAliveRequest{Session: c.ids[i], Closed: []posix.Ino{c.input}, OpenSeq: 1})
		return errors.Join(err, c.open(i))
	}},
	{"write-delegation", (*crowd).acquireWrite},
	{"sharing-query", func(c *crowd, i int) error {
		_, err := c.describeSharing(c.ctx, &wire.WriterRequest{Session: c.ids[i], Ino: c.output})
		return err
	}},
	{"session-end+mount", func(c *crowd, i int) error {
		closed := &command.ReportWrites{Files: []command.WriteReport{{Ino: c.output, Closes: 1}}}
		return errors.Join(c.do(i, closed), c.do(i, &command.SessionEnd{Sessions: []uint64{c.ids[i]}}), c.mount(i),
			c.openOutput(i))
	}},
}

// measure makes n requests, taking the sessions in turn. It returns the CPU time and the allocated
// bytes per request.
func (c *crowd) measure(tb testing.TB, n int, run func(*crowd, int) error) (cpu time.Duration, bytes uint64) {
	sample := func() (time.Duration, uint64) {
		var u syscall.Rusage
		var m runtime.MemStats
		runtime.ReadMemStats(&m)
		_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u) // cannot fail
		return time.Duration(u.Utime.Nano() + u.Stime.Nano()), m.TotalAlloc
	}
	runtime.GC()
	cpuBefore, bytesBefore := sample()
	for i := range n {
		if err := run(c, i*7919%len(c.ids)); err != nil {
			tb.Fatal(err)
		}
	}
	cpu, bytes = sample()
	return (cpu - cpuBefore) / time.Duration(n), (bytes - bytesBefore) / uint64(n)
}

// expireAll ends all sessions as if they had timed out.
func (c *crowd) expireAll(int) error {
	for _, id := range c.ids {
		c.sessions.touch(id, time.Now().Add(-2*time.Hour))
	}
	err := c.expireSessions(c.ctx)
	for _, id := range c.caps.Maintain(time.Now().Add(time.Hour)) {
		c.caps.End(id)
	}
	return err
}

// BenchmarkScaleSessions reports the leader's CPU time per request, without the RPC layer but with the Raft
// commit. Run it with -benchtime 1x.
func BenchmarkScaleSessions(b *testing.B) {
	const requests = 2500
	for _, sessions := range []int{100, 10_000} {
		c := newCrowd(b, sessions)
		report := func(name string, cpu time.Duration) {
			b.Run(fmt.Sprintf("%s/sessions=%d", name, sessions), func(b *testing.B) {
				b.ReportMetric(0, "ns/op")
				b.ReportMetric(float64(cpu)/1000, "CPU-µs/op")
			})
		}
		for _, r := range crowdRequests {
			cpu, _ := c.measure(b, requests, r.run)
			report(r.name, cpu)
		}
		cpu, _ := c.measure(b, 1, (*crowd).expireAll)
		report("expiry-in-bulk", cpu/time.Duration(sessions))
	}
}

// Allocated bytes, unlike time, do not depend on the load. They reveal a request that lists all sessions.
func TestRequestsDoNotListSessions(t *testing.T) {
	few, many := newCrowd(t, 100), newCrowd(t, maxExpiredSessions+500)
	for _, r := range crowdRequests {
		_, base := few.measure(t, 400, r.run)
		if _, got := many.measure(t, 400, r.run); got > 2*base+2000 {
			t.Errorf("%s allocates %d bytes with %d sessions, and %d with %d",
				r.name, got, len(many.ids), base, len(few.ids))
		}
	}
	many.measure(t, 1, (*crowd).expireAll)
	left, err := metadata.ReadLocal(many.cfg.Meta, (*state.State).Sessions)
	if readers := many.caps.ListReaders(many.input, 1); err != nil || len(left) > 0 || len(readers) > 0 {
		t.Errorf("after the expiry: %d sessions, %v, readers %v", len(left), err, readers)
	}
}
