package chunkserver

import (
	"context"
	"errors"
	"reflect"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/base/vfs/faultfs"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/node/cluster"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport/loopback"
)

const (
	sector     = chunkmeta.SectorBytes
	chunkBytes = 4 * sector
	nodeAddr   = "node:1"
	targetDir  = "/disk"
)

var testLayout = placement.Layout{ChunkBytes: chunkBytes, Replicas: 1}

// fakeCluster stands in for the metadata and the membership. All files have the same state.
type fakeCluster struct {
	m            *placement.Map
	file         command.DataState
	version      uint64 // of the metadata
	lost         command.Range
	expired      bool   // the node's lease
	onMap        func() // if set, called by Map
	removeErr    error
	flushVersion atomic.Uint64
}

func (c *fakeCluster) Map() *placement.Map {
	if c.onMap != nil {
		c.onMap()
	}
	return c.m
}

func (c *fakeCluster) Leader() (placement.NodeID, string) { return "node", nodeAddr }
func (c *fakeCluster) IsFollowing() bool                  { return false }
func (c *fakeCluster) Prefetch(posix.Ino)                 {}
func (c *fakeCluster) HasLease() bool                     { return !c.expired }
func (c *fakeCluster) FlushVersion() uint64               { return c.flushVersion.Load() }

func (c *fakeCluster) RemoveTarget(context.Context, string, uint64) error { return c.removeErr }
func (c *fakeCluster) MinToken(posix.Ino) (_, _ uint64, _ error)          { return 0, 0, nil }

func (c *fakeCluster) WaitMap(ctx context.Context, _ placement.Epoch) (*placement.Map, error) {
	<-ctx.Done()
	return nil, ctx.Err()
}

func (c *fakeCluster) DataState(context.Context, posix.Ino) (command.DataState, error) {
	return c.file, nil
}

func (c *fakeCluster) PeekDataState(posix.Ino) (command.DataState, uint64, error) {
	return c.file, c.version, nil
}

func (c *fakeCluster) ListDataStates(_ context.Context, inos []posix.Ino) ([]command.DataState, error) {
	return slices.Repeat([]command.DataState{c.file}, len(inos)), nil
}

func (c *fakeCluster) MayBeLost(context.Context, placement.Span) (bool, error) {
	return c.lost.End > 0, nil
}

func (c *fakeCluster) findLoss(_ context.Context, r *wire.FindLossRequest) (*wire.FindLossReply, error) {
	return &wire.FindLossReply{Found: r.Off < c.lost.End && c.lost.Off < r.End, Off: c.lost.Off}, nil
}

func (c *fakeCluster) clearLoss(_ context.Context, r *command.ClearLoss) (*wire.Empty, error) {
	if r.Off <= c.lost.Off && c.lost.End <= r.End {
		c.lost = command.Range{}
	}
	return nil, nil
}

// fixture is a node with one target on a simulated disk.
type fixture struct {
	*testing.T
	*Server
	cluster  fakeCluster
	disk     *memfs.FS
	faults   *faultfs.FS // wraps disk
	stop     func()
	requests uint64 // numbers used
}

// withServer runs test in virtual time.
func withServer(t *testing.T, test func(*fixture)) {
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{T: t, disk: memfs.New()}
		f.cluster.file.Layout = testLayout
		f.start()
		defer func() { f.stop() }()
		test(f)
	})
}

func (f *fixture) start() {
	f.faults = faultfs.New(f.disk)
	identity, err := cluster.OpenIdentity(f.faults, "/data", "boot", placement.Node{ID: "node", Addr: nodeAddr})
	f.want(err, nil)
	settings := config.Storage{Dirs: []string{targetDir}, ScrubInterval: config.Duration(time.Minute), ScrubMBPerSec: 1}
	settings.DiskTimeout = config.Default().Storage.DiskTimeout
	storage := OpenStorage(StorageConfig{
		DataDir: "/data", Settings: func() config.Storage { return settings }, Identity: identity,
		FS: f.faults, Now: time.Now, Log: zap.NewNop(), Registry: prometheus.NewRegistry(),
	})
	if f.cluster.m == nil {
		m := &placement.Map{Epoch: 2, Nodes: []placement.Node{identity.Self()}}
		m.Targets = []placement.Target{{ID: 1, Node: "node", Directory: storage.Directories()[0]}}
		m.Pools[0] = slices.Repeat([]placement.Chain{{Epoch: 2, Serving: []placement.TargetID{1}}}, placement.MinGroups)
		f.cluster.m = m
	}
	network := loopback.New(loopback.Config{}).Node("node")
	client, server := rpc.NewClient(rpc.ClientConfig{Transport: network}), rpc.NewServer(rpc.ServerConfig{})
	cfg := Config{Self: identity.Self(), Member: &f.cluster, Meta: &f.cluster, RPC: client, Log: zap.NewNop()}
	f.Server = New(cfg, storage, 0)
	f.Register(server)
	rpc.Handle(server, wire.FindLoss, f.cluster.findLoss)
	rpc.Handle(server, wire.ClearLoss, f.cluster.clearLoss)
	f.Activate()
	l, err := network.Listen(f.Context(), nodeAddr)
	f.want(err, nil)
	stopServing := f.background(func(ctx context.Context) error { return server.Serve(ctx, l) })
	f.stop = func() {
		client.Close()
		stopServing()
		_ = storage.Close() // fails after an injected fault
	}
}

func (f *fixture) background(run func(context.Context) error) (stop func()) {
	ctx, cancel := context.WithCancel(f.Context())
	done := make(chan error)
	go func() { done <- run(ctx) }()
	return func() {
		cancel()
		f.want(<-done, nil)
	}
}

// cutPower restarts the node without its unsynced data.
func (f *fixture) cutPower() {
	f.disk = f.disk.Crash(0)
	f.stop()
	f.start()
}

func (f *fixture) want(got, want error) {
	f.Helper()
	if !errors.Is(got, want) {
		f.Fatalf("error %v, want %v", got, want)
	}
}

func (f *fixture) wantClass(err error, want wire.Class) {
	f.Helper()
	if s, ok := errors.AsType[*wire.Status](err); !ok || s.Class != want {
		f.Fatalf("error %v, want class %v", err, want)
	}
}

func (f *fixture) wantEqual(got, want any) {
	f.Helper()
	if !reflect.DeepEqual(got, want) {
		f.Fatalf("got %+v, want %+v", got, want)
	}
}

// mustCall returns the reply to a request that has to succeed.
func mustCall[Q, R any, PQ wire.Ptr[Q], PR wire.Ptr[R]](f *fixture, m wire.Method[Q, R], request *Q) *R {
	f.Helper()
	reply, err := rpc.Call[Q, R, PQ, PR](f.Context(), f.cfg.RPC, nodeAddr, m, request)
	f.want(err, nil)
	return reply
}

func chunkAt(ino posix.Ino, index uint64) wire.ChunkAddr {
	return wire.ChunkAddr{Target: 1, Epoch: 2, Chunk: chunkmeta.ID{Ino: ino, Index: index}, Layout: testLayout}
}

func wholeFile(ino posix.Ino) wire.FileChunks {
	return wire.FileChunks{Target: 1, Epoch: 2, Ino: ino, Layout: testLayout, Groups: placement.AllGroups()}
}

func (f *fixture) newID() chunkmeta.RequestID {
	f.requests++
	return chunkmeta.RequestID{Client: 1, Number: f.requests}
}

func (f *fixture) newWrite(at wire.ChunkAddr, off int64) *wire.WriteChunkRequest {
	return &wire.WriteChunkRequest{ChunkAddr: at, Off: off, RequestID: f.newID()}
}

func (f *fixture) send(r *wire.WriteChunkRequest, data string) (*wire.MutationReply, error) {
	reply, _, err := rpc.CallBulk(f.Context(), f.cfg.RPC, nodeAddr, wire.WriteChunk, r, [][]byte{[]byte(data)}, nil)
	return reply, err
}

func (f *fixture) write(at wire.ChunkAddr, off int64, data string) *wire.MutationReply {
	f.Helper()
	reply, err := f.send(f.newWrite(at, off), data)
	f.want(err, nil)
	return reply
}

func (f *fixture) read(at wire.ChunkAddr) (string, error) {
	p, r := make([]byte, chunkBytes), &wire.ReadChunkRequest{ChunkAddr: at, Len: chunkBytes}
	_, n, err := rpc.CallBulk(f.Context(), f.cfg.RPC, nodeAddr, wire.ReadChunk, r, nil, p)
	return string(p[:n]), err
}

func (f *fixture) wantData(at wire.ChunkAddr, want string) {
	f.Helper()
	if got, err := f.read(at); err != nil || got != want {
		f.Fatalf("chunk %v has %.40q, %v, want %.40q", at.Chunk, got, err, want)
	}
}

func errOf[T any](_ T, err error) error { return err }
