package snapshot_test

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
	"github.com/benchfs/benchfs/test/support/tier"
)

const smallChunk = 16 << 10

// dataFixture is a cluster with a program that changes /file, and another client that snapshots and reads it.
type dataFixture struct {
	*testing.T
	cluster *simulate.Cluster
	program *client.FS
	reader  *volume.Volume
	random  *rand.Rand

	mounts   [2]*volume.Volume // the first is the program's, and the second buffers its writes
	handles  [2]*volume.Handle
	contents []byte // of the file

	mu       sync.Mutex
	versions map[fileVersion][]byte // the bytes that each has stood for
}

type fileVersion struct {
	ino posix.Ino
	snapmeta.ChunkVersion
}

// heldData is a snapshot of the file, with what it must contain.
type heldData struct {
	*snapshot.Snapshot
	file snapmeta.File
	want []byte
}

func withData(t *testing.T, nodes, replicas int, chunkBytes int64, test func(*dataFixture)) {
	seed := tier.Seed(t)
	synctest.Test(t, func(t *testing.T) {
		c := simulate.Up(t, nodes, replicas, chunkBytes)
		defer c.Down()
		f := &dataFixture{
			T: t, cluster: c, program: c.Client(), reader: volume.Unwrap(c.Client()),
			random: rand.New(rand.NewPCG(seed, uint64(replicas))), versions: map[fileVersion][]byte{},
		}
		defer f.reader.Close()
		defer f.program.Close()

		f.mounts = [2]*volume.Volume{volume.Unwrap(f.program), volume.Unwrap(c.Client())}
		defer f.mounts[1].Close()
		f.mounts[1].EnableWriteBack()
		f.mounts[1].EnableLeases(func(posix.Ino, string) func() { return nil }, false)

		time.Sleep(15 * time.Second) // until the new leader knows all open files, and collects garbage
		test(f)
	})
}

func (f *dataFixture) expect(err, want error) {
	f.Helper()
	if !errors.Is(err, want) {
		f.Fatalf("error %v, want %v", err, want)
	}
}

func (f *dataFixture) newData(n int64) []byte {
	data := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{byte(f.random.Int()), byte(f.random.Int())}).Read(data) // cannot fail
	return data
}

// rewrite opens the file with O_TRUNC, and gives it n new bytes.
func (f *dataFixture) rewrite(n int64) {
	f.Helper()
	f.contents = f.newData(n)
	f.expect(f.program.WriteFile("/file", f.contents, 0o644), nil)
}

func (f *dataFixture) closeHandles() {
	for i, h := range f.handles {
		if h != nil {
			f.expect(errors.Join(h.Flush(f.Context()), h.Close()), nil)
			f.handles[i] = nil
		}
	}
}

// modify makes a random change through a random mount.
func (f *dataFixture) modify() {
	var err error
	ctx := f.Context()
	i := f.random.IntN(2)
	if f.handles[i] == nil {
		at := command.At{Dir: posix.RootIno, Path: "file"}
		f.handles[i], err = f.mounts[i].Open(ctx, &posix.Cred{}, at, os.O_RDWR, 0, 0)
		f.expect(err, nil)
	}

	h := f.handles[i]
	size := int64(len(f.contents))
	off := f.random.Int64N(8 * smallChunk)
	n := 1 + f.random.Int64N(2*smallChunk)
	data := f.newData(n)
	grown := slices.Concat(f.contents, make([]byte, max(off+n-size, 0)))

	switch f.random.IntN(14) {
	case 0, 1:
		f.contents = grown[:off]
		err = h.Truncate(ctx, off)
	case 2, 3:
		clear(grown[off : off+n])
		f.contents = grown[:size]
		err = h.Allocate(ctx, unix.FALLOC_FL_PUNCH_HOLE|unix.FALLOC_FL_KEEP_SIZE, off, n)
	case 4, 5:
		f.contents = append(grown[:size], data...)
		_, _, err = h.Append(ctx, data)
	case 6:
		n = min(n, size/2)
		copy(grown[size/2:], grown[:n])
		f.contents = grown[:size]
		_, err = h.CopyTo(ctx, h, 0, size/2, n)
	case 7:
		f.closeHandles()
		f.rewrite(off)
	case 8:
		f.closeHandles()
		f.contents = data
		err = errors.Join(f.program.WriteFile("/new", data, 0o644), f.program.Rename("/new", "/file"))
	default:
		copy(grown[off:], data)
		f.contents = grown
		_, err = h.WriteAt(ctx, data, off)
	}
	f.expect(err, nil)
}

func (f *dataFixture) takeSnapshot() heldData {
	f.Helper()
	w := snapshot.NewWatch(f.reader, []string{"/file"})
	c, err := w.Take(f.Context(), snapshot.Options{})
	for try := 0; try < 100 && errors.As(err, new(*snapshot.BusyError)); try++ {
		c, err = w.Take(f.Context(), snapshot.Options{})
	}
	f.expect(err, nil)

	if f.random.IntN(4) > 0 {
		f.expect(c.Narrow(f.Context(), c.Roots), nil)
	}
	return heldData{c, c.File(&c.Inodes[0]), f.contents}
}

// verify compares the bytes, holes and versions of a snapshot with the model. It returns the error of a call that
// fails.
func (f *dataFixture) verify(h heldData) error {
	ctx := f.Context()
	r := snapshot.Open(f.reader, h.file)
	got := bytes.Repeat([]byte{1}, len(h.want)+1)
	n, err := r.ReadAt(ctx, got, 0)
	if err != nil && err != io.EOF {
		return err
	}
	if err == nil || !bytes.Equal(got[:n], h.want) {
		f.Errorf("snapshot %d has other contents: %d of %d bytes, %v", h.ID, n, len(h.want), err)
		return nil
	}

	// Erasing all that is reported as data must leave only zeros.
	rest := bytes.Clone(h.want)
	for off := int64(0); off < h.file.Size; {
		start, err := r.SeekData(ctx, off)
		if err == nil {
			off, err = r.SeekHole(ctx, start)
		}
		if err != nil {
			return err
		}
		clear(rest[start:off])
	}
	if len(bytes.Trim(rest, "\x00")) > 0 {
		f.Errorf("snapshot %d reports a hole where it has data", h.ID)
	}

	versions, err := snapshot.ListVersions(ctx, f.reader, h.file)
	if err != nil {
		return err
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	rest = bytes.Clone(h.want)
	chunks := slices.Collect(slices.Chunk(rest, int(h.file.Layout.ChunkBytes)))
	for _, v := range versions {
		key := fileVersion{h.file.Ino, v}
		now := chunks[v.Index]
		common := min(len(now), len(f.versions[key]))
		if v.Version != 0 && !bytes.Equal(now[:common], f.versions[key][:common]) {
			f.Errorf("snapshot %d has other bytes than an earlier one for %+v", h.ID, v)
		}
		f.versions[key] = bytes.Clone(now)
		clear(now)
	}
	if len(bytes.Trim(rest, "\x00")) > 0 {
		f.Errorf("snapshot %d lists no version for a chunk with data", h.ID)
	}
	return nil
}

// findLeader returns the index of the metadata leader's node.
func (f *dataFixture) findLeader() int {
	r, err := route.CallLeader(f.Context(), f.reader.Cluster, wire.ClusterMap, &wire.ClusterMapRequest{})
	f.expect(err, nil)
	return slices.Index(f.cluster.Addrs(), r.Leader)
}

// Three snapshots at a time are read while the file changes. One of the four nodes is storage-only.
func TestSnapshotDataMatchesModel(t *testing.T) {
	rounds := 30
	if tier.Is(tier.Long) {
		rounds = 300
	}

	faults := []struct {
		name   string
		breaks bool // the snapshots from before a call of inject
		inject func(*dataFixture)
	}{
		{"late and duplicate requests", false, func(f *dataFixture) {
			f.cluster.DisorderNetwork(0.01, 0.1, 100*time.Millisecond)
		}},
		{"restarts", true, func(f *dataFixture) {
			f.expect(errors.Join(f.program.Sync(), f.mounts[1].Sync(f.Context())), nil)
			node := f.cluster.Nodes[f.random.IntN(4)]
			if f.random.IntN(2) == 0 {
				node.Stop()
			} else {
				// Until the leader has heard of the flush, it would take a hole that was just punched for a lost write.
				// See decision 13.
				time.Sleep(10 * time.Second)
				node.CutPower(0)
			}
			node.Start()
			time.Sleep(15 * time.Second) // until the chains have settled
		}},
	}

	for _, replicas := range []int{1, 3} {
		for _, fault := range faults {
			t.Run(fmt.Sprintf("%d replicas, %s", replicas, fault.name), func(t *testing.T) {
				withData(t, 4, replicas, smallChunk, func(f *dataFixture) {
					f.rewrite(5 * smallChunk)
					var snapshots []heldData
					var mayBreak uint64 // the snapshots up to this one

					for round := range rounds {
						snapshots = append(snapshots, f.takeSnapshot())
						f.modify()
						if round%8 == 2 {
							fault.inject(f)
							if fault.breaks {
								mayBreak = snapshots[len(snapshots)-1].ID
							}
						}

						var readers sync.WaitGroup
						for _, h := range snapshots {
							readers.Go(func() {
								err := f.verify(h)
								if err != nil && (h.ID > mayBreak || !errors.Is(err, snapshot.ErrBroken)) {
									f.Errorf("round %d, snapshot %d: %v", round, h.ID, err)
								}
							})
						}
						for range f.random.IntN(4) {
							f.modify()
						}
						readers.Wait()

						if len(snapshots) == 3 {
							i := f.random.IntN(3)
							f.expect(snapshots[i].Close(f.Context()), nil)
							snapshots = slices.Delete(snapshots, i, i+1)
						}
						time.Sleep(time.Duration(f.random.IntN(3)) * 400 * time.Millisecond) // lets nodes free space
					}
					f.closeHandles()
				})
			})
		}
	}
}

// A head whose metadata has heard of neither the snapshot nor the new generation still preserves the chunk, and its
// version.
func TestLaggingNodePreservesChunks(t *testing.T) {
	withData(t, 3, 1, smallChunk, func(f *dataFixture) {
		f.rewrite(16 * smallChunk)
		f.cluster.StopRaftTo(f.cluster.Addrs()[(f.findLeader()+1)%3])
		defer f.cluster.StopRaftTo("")
		h := f.takeSnapshot()
		before, err := snapshot.ListVersions(f.Context(), f.reader, h.file)
		f.expect(err, nil)

		file, err := f.program.OpenFile("/file", os.O_WRONLY, 0)
		f.expect(err, nil)
		_, err = file.Write(f.newData(15 * smallChunk))
		f.expect(errors.Join(err, file.Close()), nil)
		time.Sleep(1500 * time.Millisecond) // for a round of pruning
		f.expect(f.verify(h), nil)

		again, err := snapshot.ListVersions(f.Context(), f.reader, h.file)
		f.expect(err, nil)
		next, err := snapshot.ListVersions(f.Context(), f.reader, f.takeSnapshot().file)
		f.expect(err, nil)
		if !slices.Equal(again, before) || next[15] != before[15] || next[14] == before[14] {
			f.Errorf("versions %v became %v, and %v in the next snapshot", before, again, next)
		}
	})
}

func TestProgramTakesSpaceOfSnapshot(t *testing.T) {
	for _, replicas := range []int{1, 3} {
		t.Run(fmt.Sprint(replicas, " replicas"), func(t *testing.T) {
			withData(t, replicas, replicas, 1<<20, func(f *dataFixture) {
				// The data files cannot grow, and the filler takes what they have left.
				f.rewrite(12 << 20)
				for _, node := range f.cluster.Nodes {
					node.FillDisk()
				}
				filler, err := f.program.Create("/filler")
				for err == nil {
					_, err = filler.Write(make([]byte, 1<<20))
				}
				f.expect(err, syscall.ENOSPC)
				f.expect(filler.Close(), nil)

				h := f.takeSnapshot()
				f.rewrite(12 << 20)
				f.expect(f.verify(h), snapshot.ErrBroken)
				f.expect(h.Close(f.Context()), nil)

				h = f.takeSnapshot()
				f.expect(f.program.Remove("/file"), nil)
				time.Sleep(5 * time.Second)
				f.expect(f.verify(h), nil)
				at := command.At{Dir: posix.RootIno, Path: "file"}
				next, err := f.mounts[0].Open(f.Context(), &posix.Cred{}, at, os.O_RDWR|os.O_CREATE, 0o666, 0)
				f.expect(err, nil)
				f.expect(errors.Join(next.Allocate(f.Context(), 0, 0, 12<<20), next.Close()), nil)
				f.rewrite(12 << 20)
				f.expect(h.Check(f.Context()), snapshot.ErrBroken)
				f.expect(f.verify(f.takeSnapshot()), nil)
			})
		})
	}
}

// The file has more extents than fit a page of a listing.
func TestHolesOfHugeFile(t *testing.T) {
	const extents, stride = 2100, 1 << 29
	withData(t, 1, 1, smallChunk, func(f *dataFixture) {
		file, err := f.program.Create("/file")
		f.expect(err, nil)
		for i := range int64(extents) {
			_, err = file.WriteAt([]byte{1}, i*stride+4096)
			f.expect(err, nil)
		}
		h := f.takeSnapshot()
		f.expect(errors.Join(file.Truncate(0), file.Close()), nil)

		r := snapshot.Open(f.reader, h.file)
		end := int64(0)
		for i := range int64(extents) {
			start, err := r.SeekData(f.Context(), end)
			f.expect(err, nil)
			end, err = r.SeekHole(f.Context(), start)
			if err != nil || start != i*stride+4096 || end != start+1 {
				f.Fatalf("extent %d is [%d, %d), %v", i, start, end, err)
			}
		}
	})
}

func TestOfflineAndLostData(t *testing.T) {
	withData(t, 3, 1, smallChunk, func(f *dataFixture) {
		node := f.cluster.Nodes[(f.findLeader()+1)%3]
		time.Sleep(300 * time.Millisecond) // away from the stores' periodic flush
		f.rewrite(16 * smallChunk)
		h := f.takeSnapshot()
		f.expect(snapshot.CheckAvailable(f.Context(), f.reader, h.file), nil)

		node.CutPower(0)
		start := time.Now()
		f.expect(f.verify(h), snapshot.ErrOffline)
		f.expect(snapshot.CheckAvailable(f.Context(), f.reader, h.file), snapshot.ErrOffline)
		if elapsed := time.Since(start); elapsed > 6*time.Second {
			f.Errorf("the read has waited %v for a dead node", elapsed)
		}

		node.Start()
		time.Sleep(10 * time.Second)
		h = f.takeSnapshot()
		f.expect(f.verify(h), snapshot.ErrLost)
		f.expect(snapshot.CheckAvailable(f.Context(), f.reader, h.file), snapshot.ErrLost)
		_, err := snapshot.ListVersions(f.Context(), f.reader, h.file)
		f.expect(err, snapshot.ErrLost)

		// With the record of the loss gone, the snapshot would read zeros there.
		f.rewrite(smallChunk)
		f.expect(h.Check(f.Context()), snapshot.ErrBroken)
	})
}

func TestSnapshotIsReadPastCorruptHead(t *testing.T) {
	withData(t, 3, 3, smallChunk, func(f *dataFixture) {
		f.rewrite(16 * smallChunk)
		f.expect(f.program.Sync(), nil)
		h := f.takeSnapshot()
		f.expect(f.cluster.Nodes[0].CorruptData(f.random, 1), nil)
		_, err := rpc.Call(f.Context(), f.reader.Cluster.RPC, f.cluster.Addrs()[0], wire.DropCaches, &wire.Empty{})
		f.expect(err, nil)
		f.expect(f.verify(h), nil)
	})
}
