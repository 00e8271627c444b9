package e2e

import (
	"fmt"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// BenchmarkLeaderCosts reports the CPU time of a real leader with four followers, per request of 512 mounts that each
// have a connection. It includes RPC, TLS, Raft and garbage collection. Run it with -benchtime 1x.
func BenchmarkLeaderCosts(b *testing.B) {
	const mounts, files = 512, 1024
	c := Up(b, 5, "BENCHFS_CACHE_LEASE_SECS=60", "BENCHFS_CLUSTER_SESSION_TIMEOUT=5m", "BENCHFS_METRICS_STORE=false",
		"BENCHFS_NETWORK_ENCRYPT=always")
	ctx, leader := b.Context(), c.Servers[0]
	var clients [mounts]*rpc.Client
	var sessions [mounts]uint64
	mutate := func(m int, cmd command.Command) (*wire.MutateReply, error) {
		e := &command.Entry{Session: sessions[m], Cmd: cmd}
		return rpc.Call(ctx, clients[m], leader, wire.Mutate(cmd.Kind()), e)
	}
	measure := func(unit string, requests, unitsEach int, send func(m, i int) error) {
		before := readFirstNode(c, "process_cpu_seconds_total")
		var g errgroup.Group
		g.SetLimit(64)
		for i := range requests {
			g.Go(func() error { return send(i%mounts, i) })
		}
		if err := g.Wait(); err != nil {
			b.Fatal(err)
		}
		seconds := readFirstNode(c, "process_cpu_seconds_total") - before
		b.ReportMetric(seconds*1e6/float64(requests*unitsEach), "µs/"+unit)
	}

	descriptors := readFirstNode(c, "process_open_fds")
	measure("mount", mounts, 1, func(m, _ int) error {
		clients[m] = c.RPC()
		r, err := mutate(m, &command.SessionOpen{})
		if err == nil {
			sessions[m] = r.Session
		}
		return err
	})
	b.ReportMetric((readFirstNode(c, "process_open_fds")-descriptors)/mounts, "descriptors/mount")

	dirs := make([]posix.Ino, wire.MaxReadDirs+8)
	for i := range dirs {
		r, err := mutate(0, &command.Mkdir{At: command.At{Dir: posix.RootIno, Path: fmt.Sprint(i)}, Mode: 0o755})
		if err != nil {
			b.Fatal(err)
		}
		dirs[i] = r.Attr.Ino
	}
	empty, full := dirs[:wire.MaxReadDirs], dirs[wire.MaxReadDirs:]
	name := func(i int) command.At { return command.At{Dir: full[i/files%len(full)], Path: fmt.Sprint(i % files)} }
	measure("commit", files*len(full), 1, func(m, i int) error {
		_, err := mutate(m, &command.Create{At: name(i), Mode: 0o644})
		return err
	})
	measure("renewal", 40*mounts, 1, func(m, _ int) error {
		_, err := rpc.Call(ctx, clients[m], leader, wire.KeepAlive,
			&wire.KeepAliveRequest{Session: sessions[m], Lease: true})
		return err
	})
	lookUp := func(m, i int) error {
		_, err := rpc.Call(ctx, clients[m], leader, wire.Lookup,
			&wire.LookupRequest{At: name(i + i/mounts), Session: sessions[m], Grant: true})
		return err
	}
	list := func(m, _ int) error {
		_, err := rpc.Call(ctx, clients[m], leader, wire.ReadDir,
			&wire.ReadDirRequest{Dir: full[0], Session: sessions[m], Attrs: true})
		return err
	}
	measure("lookup", 40*mounts, 1, lookUp)
	measure("listed-file", mounts, files, list)
	measure("listed-directory", mounts, len(empty), func(m, _ int) error {
		req := &wire.ReadDirsRequest{Limit: files}
		for _, dir := range empty {
			req.Dirs = append(req.Dirs, wire.ReadDirRequest{Dir: dir, Session: sessions[m], Attrs: true})
		}
		_, err := rpc.Call(ctx, clients[m], leader, wire.ReadDirs, req)
		return err
	})
	if n := int(readFirstNode(c, "benchfs_metaserver_capabilities")); n < mounts*len(empty) {
		b.Errorf("only %d capabilities were granted", n)
	}

	// A program that makes one request at a time also waits for the wake-ups on both sides.
	measureWait := func(unit string, requests, unitsEach int, send func(m, i int) error) {
		start := time.Now()
		for i := range requests {
			if err := send(0, i); err != nil {
				b.Fatal(err)
			}
		}
		b.ReportMetric(time.Since(start).Seconds()*1e6/float64(requests*unitsEach), "µs-waited/"+unit)
	}
	measureWait("lookup", 4*files, 1, lookUp)
	measureWait("listed-file", 256, files, list)
	b.ReportMetric(0, "ns/op")
}
