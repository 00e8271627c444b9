package client_test

import (
	"errors"
	"os"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport/tcp"
)

// These tests send by hand the requests that a network may deliver late, which makes the order
// deterministic.

func newRPC(t *testing.T) *rpc.Client {
	c := rpc.NewClient(rpc.ClientConfig{Transport: tcp.New(tcp.Config{})})
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// locateFile returns the address of a file's first chunk, and its current generation.
func locateFile(t *testing.T, fsys *client.FS, name string) (wire.ChunkAddr, uint64) {
	t.Helper()
	v := volume.Unwrap(fsys)
	r, err := v.Lookup(t.Context(), &wire.LookupRequest{At: command.At{Dir: posix.RootIno, Path: name}})
	must(t, err)
	chain, _ := v.Cluster.View().Locate(r.Layout, r.Attr.Ino, 0)
	return wire.ChunkAddr{
		Target: chain.Serving[0], Epoch: v.Cluster.View().Epoch, Chunk: chunkmeta.ID{Ino: r.Attr.Ino}, Layout: r.Layout,
	}, r.Attr.Generation
}

// expireSession ends the session of fsys without its knowledge.
func (d *daemon) expireSession(t *testing.T, fsys *client.FS) {
	t.Helper()
	end := &command.Entry{Cmd: &command.SessionEnd{Sessions: []uint64{volume.Unwrap(fsys).SessionID()}}}
	_, err := rpc.Call(t.Context(), newRPC(t), d.cfg.Network.BindAddr, wire.Mutate(command.KindSessionEnd), end)
	must(t, err)
}

func wantContents(t *testing.T, fsys *client.FS, name, want string) {
	t.Helper()
	if got, err := fsys.ReadFile(name); err != nil || string(got) != want {
		t.Errorf("%s holds %q, %v, want %q", name, got, err, want)
	}
}

func TestLateFenceHasNoEffect(t *testing.T) {
	d := startNode(t)
	fsys := d.dial(t)
	must(t,
		errors.Join(fsys.WriteFile("f", []byte("old"), 0o644), fsys.WriteFile("f", []byte("new"), 0o644), fsys.Sync()))
	for range 2 {
		at, generation := locateFile(t, fsys, "f")
		late := &wire.FenceFileRequest{Token: generation - 1, Truncate: true}
		late.FileChunks = wire.FileChunks{Target: at.Target, Epoch: at.Epoch, Ino: at.Chunk.Ino, Layout: at.Layout}
		late.Groups = placement.AllGroups()
		if _, err := rpc.Call(t.Context(), newRPC(t), d.cfg.Network.BindAddr, wire.FenceFile, late); !errors.Is(err,
			wire.ErrFenced) {
			t.Errorf("repeated truncation = %v, want ErrFenced", err)
		}
		wantContents(t, fsys, "f", "new")
		d.halt(t) // the fence must survive a restart
		d.start(t)
		d.waitReady(t)
	}
}

// TestFencedRetry checks that a fenced client learns whether its earlier attempt was applied.
func TestFencedRetry(t *testing.T) {
	d := startNode(t)
	fsys := d.dial(t)
	must(t, fsys.WriteFile("f", []byte("old"), 0o644))
	at, generation := locateFile(t, fsys, "f")
	write := func(number uint64) error {
		req := &wire.WriteChunkRequest{
			ChunkAddr: at, Token: generation, RequestID: chunkmeta.RequestID{Client: 2, Number: 1<<62 + number},
		}
		_, _, err := rpc.CallBulk(t.Context(), newRPC(t), d.cfg.Network.BindAddr, wire.WriteChunk, req,
			[][]byte{[]byte("bad")}, nil)
		return err
	}
	must(t, write(1))
	must(t, fsys.WriteFile("f", []byte("new"), 0o644))
	if applied, fresh := write(1), write(2); applied != nil || !errors.Is(fresh, wire.ErrFenced) {
		t.Errorf("retry of an applied write = %v, new write = %v; want nil and ErrFenced", applied, fresh)
	}
	wantContents(t, fsys, "f", "new")
}

func TestFormerLockHolderIsFenced(t *testing.T) {
	d := startNode(t)
	first, second := d.dial(t), d.dial(t)
	lockAndWrite := func(fsys *client.FS, text string) *client.File {
		f, err := fsys.OpenFile("db", os.O_RDWR|os.O_CREATE, 0o644)
		must(t, err)
		must(t, volume.Unwrap(f).Lock(t.Context(), command.Lock{Type: command.WriteLock}))
		_, err = f.WriteString(text)
		must(t, err)
		return f
	}
	f := lockAndWrite(first, "first")
	d.expireSession(t, first)
	lockAndWrite(second, "second")
	if _, err := f.WriteAt([]byte("late"), 0); !errors.Is(err, syscall.ESTALE) {
		t.Errorf("write under a lost lock = %v, want ESTALE", err)
	}
	wantContents(t, second, "db", "second")
}

func TestReclaimAfterExpiry(t *testing.T) {
	d := startNode(t)
	paused, other := d.dial(t), d.dial(t)
	appendLine := func(fsys *client.FS, line string) *client.File {
		f, err := fsys.OpenFile("log", os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
		must(t, err)
		_, err = f.WriteString(line)
		must(t, err)
		return f
	}
	readers := map[string]*client.File{}
	for _, name := range []string{"kept", "deleted"} {
		must(t, errors.Join(other.WriteFile(name, []byte("data"), 0o644), other.Sync()))
		f, err := paused.Open(name)
		must(t, err)
		readers[name] = f
	}
	log := appendLine(paused, "unreported\n")
	d.expireSession(t, paused)
	appendLine(other, "other\n")
	must(t, other.Remove("deleted"))
	_, err := log.WriteString("resumed\n")
	must(t, errors.Join(err, log.Sync()))
	wantContents(t, other, "log", "unreported\nother\nresumed\n")
	for name, want := range map[string]error{"kept": nil, "deleted": syscall.ESTALE} {
		if _, err := readers[name].Read(make([]byte, 4)); !errors.Is(err, want) {
			t.Errorf("read %s = %v, want %v", name, err, want)
		}
	}
}

func TestLateReplicationLeavesNoOrphan(t *testing.T) {
	fsys, calls := startCluster(t, 2)[0].dial(t), newRPC(t)
	must(t, errors.Join(fsys.WriteFile("f", []byte("data"), 0o644), fsys.Sync()))
	at, _ := locateFile(t, fsys, "f")
	m := volume.Unwrap(fsys).Cluster.View()
	chain, _ := m.Locate(at.Layout, at.Chunk.Ino, 0)
	at.Target, at.Epoch = chain.Serving[1], chain.Epoch
	isEmpty := func() bool {
		r, err := rpc.Call(t.Context(), calls, m.Addr(at.Target), wire.ListChunks,
			&wire.ListChunksRequest{Target: at.Target, Limit: 1})
		must(t, err)
		return len(r.Chunks) == 0
	}
	must(t, fsys.Remove("f"))
	waitFor(t, isEmpty)
	late := &wire.ReplicateRequest{ChunkAddr: at, Stamp: chunkmeta.AtVersion(1 << 32)}
	_, _, err := rpc.CallBulk(t.Context(), calls, m.Addr(at.Target), wire.Replicate, late,
		[][]byte{[]byte("data")}, nil)
	must(t, err)
	if !isEmpty() {
		t.Error("a duplicate of the first write recreated the chunk")
	}
}
