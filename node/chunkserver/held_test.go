package chunkserver

import (
	"math"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// overwrite writes in the generation that began at version, while a snapshot held the file.
func (f *fixture) overwrite(at wire.ChunkAddr, version uint64, data string) {
	f.Helper()
	r := f.newWrite(at, 0)
	r.Token = command.NewGeneration(version, true)
	f.want(errOf(f.send(r, data)), nil)
}

func (f *fixture) readSnapshot(at wire.ChunkAddr, snapshot uint64) (string, error) {
	p := make([]byte, chunkBytes)
	r := &wire.ReadHeldRequest{
		ChunkAddr: at, Len: chunkBytes,
		AsOf: wire.AsOf{Snapshot: snapshot, Epoch: 2},
	}
	_, n, err := rpc.CallBulk(f.Context(), f.cfg.RPC, nodeAddr, wire.ReadHeld, r, nil, p)
	return string(p[:n]), err
}

func (f *fixture) wantSnapshot(at wire.ChunkAddr, snapshot uint64, want string) {
	f.Helper()
	got, err := f.readSnapshot(at, snapshot)
	f.want(err, nil)
	f.wantEqual(got, want)
}

func TestShadowsOfSeveralSnapshots(t *testing.T) {
	withServer(t, func(f *fixture) {
		at := chunkAt(5, 0)
		table := f.storage.targets[0].shadows

		// The node has heard of no snapshot, and must assume one before each generation.
		f.overwrite(at, 11, "a")
		f.overwrite(at, 11, "b")
		f.overwrite(at, 21, "c")
		f.overwrite(at, 31, "d")
		table.prune()
		for snapshot, want := range map[uint64]string{10: "", 20: "b", 30: "c", 40: "d"} {
			f.wantSnapshot(at, snapshot, want)
		}

		f.want(errOf(f.readSnapshot(at, 0)), syscall.EINVAL)

		f.cluster.version = 50
		f.cluster.file.Snapshots = []uint64{10, 30}
		table.prune()
		f.overwrite(at, 41, "e")
		f.wantEqual(table.count, 2)
		f.wantSnapshot(at, 10, "")
		f.wantSnapshot(at, 30, "c")
		f.want(errOf(f.readSnapshot(at, 20)), wire.ErrNotPreserved)

		f.cluster.file.Snapshots = nil
		table.prune()
		f.overwrite(at, 41, "f")
		f.wantEqual(len(table.files), 0)
	})
}

func TestNoShadowsWithoutMark(t *testing.T) {
	withServer(t, func(f *fixture) {
		r := f.newWrite(chunkAt(5, 0), 0)
		r.Token = command.NewGeneration(11, false)
		f.want(errOf(f.send(r, "a")), nil)
		f.wantEqual(len(f.storage.targets[0].shadows.files), 0)
	})
}

func TestMissingShadowIsAnError(t *testing.T) {
	for name, lose := range map[string]func(*fixture){
		"full table": func(f *fixture) { f.storage.targets[0].shadows.limit = 0 },
		"restart": func(f *fixture) {
			f.overwrite(chunkAt(5, 0), 11, "mid")
			f.stop()
			f.start()
		},
		"new chain": func(f *fixture) {
			for g := range f.cluster.m.Pools[0] {
				f.cluster.m.Pools[0][g].Epoch = 3
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			withServer(t, func(f *fixture) {
				f.cluster.m.Epoch = 3
				modified, unmodified := chunkAt(5, 0), chunkAt(6, 0)
				modified.Epoch = 3
				unmodified.Epoch = 3
				f.write(modified, 0, "old")
				f.write(unmodified, 0, "old")

				lose(f)
				f.overwrite(modified, 11, "new")
				f.want(errOf(f.readSnapshot(modified, 10)), wire.ErrNotPreserved)
				f.wantSnapshot(unmodified, 10, "old")
			})
		})
	}
}

func TestSnapshotSurvivesTruncation(t *testing.T) {
	withServer(t, func(f *fixture) {
		data := string(make([]byte, chunkBytes-1)) + "x"
		f.write(chunkAt(5, 1), 0, data)
		list := &wire.ListHeldRequest{FileChunks: wholeFile(5), AsOf: wire.AsOf{Snapshot: 10, Epoch: 2}, Size: 1 << 40}
		before := mustCall(f, wire.ListHeld, list)
		f.wantEqual(before.Chunks[0].Extents, []chunkmeta.Extent{{Len: chunkBytes}})
		f.wantEqual(before.Next, uint64(math.MaxUint64))

		token := command.NewGeneration(11, true) - 1
		mustCall(f, wire.FenceFile, &wire.FenceFileRequest{FileChunks: wholeFile(5), Token: token, Truncate: true})
		f.wantEqual(f.storage.Usage().Used, int64(0))
		f.overwrite(chunkAt(5, 0), 11, "new")
		f.wantSnapshot(chunkAt(5, 1), 10, data)
		f.wantEqual(mustCall(f, wire.ListHeld, list), before)

		list.Layout.ChunkBytes = 0
		f.want(errOf(rpc.Call(f.Context(), f.cfg.RPC, nodeAddr, wire.ListHeld, list)), syscall.EINVAL)
	})
}

// A read consults the cluster map between its steps, which lets the test put a write before each of them.
func TestWriteDuringReadOfSnapshot(t *testing.T) {
	withServer(t, func(f *fixture) {
		for step := 0; f.cluster.onMap == nil; step++ {
			at := chunkAt(posix.Ino(5+step), 0)
			f.write(at, 0, "old")

			left := step
			f.cluster.onMap = func() {
				left--
				if left < 0 {
					f.cluster.onMap = nil
					f.overwrite(at, 11, "new")
				}
			}
			f.wantSnapshot(at, 10, "old")
		}
	})
}
