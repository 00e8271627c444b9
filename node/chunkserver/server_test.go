package chunkserver

import (
	"os"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/chunkstore/shortcircuit"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/base/vfs/faultfs"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

var fullSector = strings.Repeat("x", sector)

func TestRejectedWrites(t *testing.T) {
	type request = wire.WriteChunkRequest
	for _, tt := range []struct {
		name   string
		change func(*fakeCluster, *request)
		want   wire.Class
	}{
		{"past the chunk's end", func(_ *fakeCluster, r *request) { r.Off = chunkBytes - 1 }, wire.Errno},
		{"another target", func(_ *fakeCluster, r *request) { r.Target++ }, wire.Redirect},
		{"old epoch", func(_ *fakeCluster, r *request) { r.Epoch-- }, wire.Redirect},
		{"unknown epoch", func(_ *fakeCluster, r *request) { r.Epoch++ }, wire.Transient},
		{"lock without a lease", func(c *fakeCluster, r *request) {
			r.UnderLock, c.expired = true, true
		}, wire.Transient},
		{"lock on a target that is down", func(c *fakeCluster, r *request) {
			r.UnderLock, c.m.Targets[0].State = true, placement.Down
		}, wire.Transient},
	} {
		t.Run(tt.name, func(t *testing.T) {
			withServer(t, func(f *fixture) {
				r := f.newWrite(chunkAt(5, 0), 0)
				tt.change(&f.cluster, r)
				f.wantClass(errOf(f.send(r, "data")), tt.want)
				f.wantEqual(f.storage.Usage().Chunks, int64(0))
			})
		})
	}
}

func TestFenceTruncatesAndRejectsOldWriters(t *testing.T) {
	withServer(t, func(f *fixture) {
		applied := f.newWrite(chunkAt(5, 1), 0)
		f.want(errOf(f.send(applied, "second")), nil)
		f.write(chunkAt(5, 0), 0, "first")
		f.write(chunkAt(6, 0), 0, "neighbour")
		mustCall(f, wire.FenceFile, &wire.FenceFileRequest{FileChunks: wholeFile(5), Token: 1, Size: 3, Truncate: true})
		f.want(errOf(f.send(f.newWrite(chunkAt(5, 0), 0), "late")), wire.ErrFenced)
		f.want(errOf(f.send(applied, "second")), nil) // a retry is acknowledged, but not applied
		f.wantData(chunkAt(5, 0), "fir")
		f.wantData(chunkAt(5, 1), "")
		f.wantData(chunkAt(6, 0), "neighbour")
		f.wantEqual(mustCall(f, wire.FileExtent, new(wholeFile(5))).End, int64(3))
	})
}

func TestFenceReportsGaps(t *testing.T) {
	withServer(t, func(f *fixture) {
		f.write(chunkAt(5, 0), 0, fullSector)
		ahead := f.newWrite(chunkAt(5, 2), 0)
		ahead.OutOfOrder = true
		f.want(errOf(f.send(ahead, fullSector)), nil)
		r := &wire.FenceFileRequest{FileChunks: wholeFile(5), Token: 1}
		r.Verify.Groups, r.Verify.End = placement.AllGroups(), 3*chunkBytes
		reply := mustCall(f, wire.FenceFile, r)
		f.wantEqual(reply.Written.End, int64(sector))
		f.wantEqual(reply.Written.OutOfOrder, []chunkmeta.Extent{{Off: 2 * chunkBytes, Len: sector}})
		holes := []command.Range{{Off: sector, End: 2 * chunkBytes}, {Off: 2*chunkBytes + sector, End: 3 * chunkBytes}}
		f.wantEqual(reply.Holes[0].Ranges, holes)
	})
}

func TestRemovedFileStaysRemoved(t *testing.T) {
	withServer(t, func(f *fixture) {
		for _, at := range []wire.ChunkAddr{chunkAt(4, 9), chunkAt(5, 0), chunkAt(5, 7), chunkAt(6, 0)} {
			f.write(at, 0, "data")
		}
		mustCall(f, wire.RemoveFiles, &wire.RemoveFilesRequest{Target: 1, Inos: []posix.Ino{5}, Fence: true})
		f.want(errOf(f.send(f.newWrite(chunkAt(5, 0), 0), "late")), wire.ErrFenced)
		f.wantEqual(f.storage.Usage().Chunks, int64(2))
		f.wantData(chunkAt(4, 9), "data")
		f.wantData(chunkAt(6, 0), "data")
	})
}

func TestDelayedPunchOfMissingChunk(t *testing.T) {
	withServer(t, func(f *fixture) {
		punch := &wire.PunchChunkRequest{ChunkAddr: chunkAt(5, 0), RequestID: f.newID(), Len: 2}
		mustCall(f, wire.PunchChunk, punch)
		f.write(chunkAt(5, 0), 0, "data")
		mustCall(f, wire.PunchChunk, punch)
		f.wantData(chunkAt(5, 0), "data")
		punch.RequestID = f.newID()
		mustCall(f, wire.PunchChunk, punch)
		f.wantData(chunkAt(5, 0), "\x00\x00ta")
	})
}

func TestCopyChunk(t *testing.T) {
	withServer(t, func(f *fixture) {
		from, to := chunkAt(5, 0), chunkAt(6, 0)
		f.write(from, 0, "abc")
		f.write(to, 0, "123456")
		r := &wire.CopyChunkRequest{ChunkAddr: from, Off: 1, Len: 3, To: to, ToOff: 2, RequestID: f.newID()}
		mustCall(f, wire.CopyChunk, r)
		f.wantData(to, "12bc\x006")
		r.Off, r.ToOff, r.RequestID = 3, 0, f.newID() // past the end of the source
		mustCall(f, wire.CopyChunk, r)
		f.wantData(to, "\x00\x00\x00c\x006")
		mustCall(f, wire.FenceFile, &wire.FenceFileRequest{FileChunks: wholeFile(5), Token: 1, Truncate: true})
		f.want(errOf(f.copyChunk(f.Context(), r)), wire.ErrSourceChanged)
	})
}

func TestLostDataFailsUntilDurablyOverwritten(t *testing.T) {
	withServer(t, func(f *fixture) {
		f.cluster.lost = command.Range{Off: chunkBytes, End: chunkBytes + 3}
		f.wantData(chunkAt(5, 0), "")
		f.want(errOf(f.read(chunkAt(5, 1))), syscall.EIO)
		f.write(chunkAt(5, 1), 0, "new")
		f.cutPower()
		f.wantData(chunkAt(5, 1), "new")
	})
}

func TestUndoneOverwriteIsFound(t *testing.T) {
	withServer(t, func(f *fixture) {
		f.wantEqual(f.write(chunkAt(5, 0), 0, fullSector).Overwrite, uint64(0)) // its loss would leave a hole
		overwrite := func(off int64) command.Overwrite {
			number := f.write(chunkAt(5, 0), off, "y").Overwrite
			return command.Overwrite{Client: 1, Number: number, Off: off, End: off + 1}
		}
		kept := overwrite(1)
		mustCall(f, wire.SyncChunks, &wire.SyncChunksRequest{Target: 1})
		undone := overwrite(2)
		f.cutPower()
		r := &wire.FindUndoneRequest{FileChunks: wholeFile(5), Overwrites: []command.Overwrite{kept, undone}}
		f.wantEqual(mustCall(f, wire.FindUndone, r).Ranges, []command.Range{undone.Range})
	})
}

func TestStalledLockedWriteBlocksReads(t *testing.T) {
	withServer(t, func(f *fixture) {
		end := f.storage.targets[0].lockedWrites.begin(chunkAt(5, 0).Chunk)
		f.wantData(chunkAt(5, 0), "")
		time.Sleep(2 * stallTime)
		f.wantClass(errOf(f.read(chunkAt(5, 0))), wire.Transient)
		f.wantData(chunkAt(5, 1), "")
		end()
		f.wantData(chunkAt(5, 0), "")
	})
}

func TestOnlyDiskErrorsFailTheTarget(t *testing.T) {
	for errno, want := range map[syscall.Errno]wire.Class{syscall.ENOSPC: wire.Errno, syscall.EIO: wire.Transient} {
		withServer(t, func(f *fixture) {
			f.faults.Inject(faultfs.Fault{Op: faultfs.Write, Name: "data-", Err: errno})
			f.wantClass(errOf(f.send(f.newWrite(chunkAt(5, 0), 0), fullSector)), want)
			f.wantEqual(f.storage.Fault() != "", errno == syscall.EIO)
		})
	}
}

// The other replicas accept writes as soon as the leader knows of the fault, although this node keeps its lease.
func TestFailedTargetEndsShortCircuitReads(t *testing.T) {
	withServer(t, func(f *fixture) {
		shared, err := shortcircuit.NewSharedState()
		f.want(err, nil)
		f.storage.shared = shared
		at := chunkAt(5, 0)
		f.write(at, 0, fullSector)
		request := &wire.ChunkRange{ChunkAddr: at, Len: sector}
		location, err := f.locateChunk(f.Context(), request)
		f.want(err, nil)
		f.wantEqual(shared.Stamp(at.Chunk).Count, location.Count)

		f.storage.targets[0].fail(syscall.EIO)
		if shared.Stamp(at.Chunk).Count == location.Count {
			f.Error("a location from before the fault is still valid")
		}
		f.wantClass(errOf(f.locateChunk(f.Context(), request)), wire.Transient)
	})
}

func TestShortageOfResourcesDoesNotFailTheTarget(t *testing.T) {
	for _, errno := range []syscall.Errno{syscall.EMFILE, syscall.ENFILE, syscall.ENOMEM, syscall.EIO} {
		withServer(t, func(f *fixture) {
			f.faults.Inject(faultfs.Fault{Op: faultfs.Open, Err: errno})
			f.storage.targets[0].checkMounted(f.faults)
			f.wantEqual(f.storage.Fault() != "", errno == syscall.EIO)
		})
	}
}

func TestFlushedVersionNeedsAFlush(t *testing.T) {
	withServer(t, func(f *fixture) {
		defer f.background(f.Server.Run)()
		for _, version := range []uint64{7, 8} {
			f.write(chunkAt(5, 0), 0, "data")
			f.cluster.flushVersion.Store(version)
			synctest.Sleep(2 * flushInterval)
			f.wantEqual(f.storage.TargetUsage(f.cluster.m)[0].Flushed, uint64(7))
			f.faults.Inject(faultfs.Fault{Op: faultfs.Sync, Err: syscall.EIO})
		}
	})
}

// An empty mount point must not pass for a target whose chunks are all holes.
func TestEmptiedTargetStaysOffline(t *testing.T) {
	withServer(t, func(f *fixture) {
		f.want(vfs.RemoveAll(f.disk, targetDir), nil)
		f.storage.targets[0].checkMounted(f.disk)
		f.wantEqual(f.storage.Fault() != "", true)
		f.stop()
		f.start()
		f.wantClass(errOf(f.read(chunkAt(5, 0))), wire.Redirect)
		f.wantEqual(f.ReinitializeTargets(f.Context()), false)
		f.cluster.m.Targets = nil // removed by the operator
		f.wantEqual(f.ReinitializeTargets(f.Context()), true)
		f.wantEqual(f.storage.Fault(), "")
	})
}

func TestCorruptTargetIsWipedOnlyAfterItsRemoval(t *testing.T) {
	withServer(t, func(f *fixture) {
		f.write(chunkAt(5, 0), 0, fullSector)
		f.stop()
		f.want(f.disk.Remove(targetDir+"/chunks/log-00000001"), nil)
		f.start()
		f.cluster.removeErr = syscall.EBUSY
		f.wantEqual(f.ReinitializeTargets(f.Context()), false)
		f.want(errOf(f.disk.Stat(targetDir+"/chunks/data-00000")), nil)
		f.cluster.removeErr = nil
		f.wantEqual(f.ReinitializeTargets(f.Context()), true)
		f.wantEqual(f.storage.Directories()[0].Instance == f.cluster.m.Targets[0].Instance, false)
	})
}

func TestScrubResumesAfterRestart(t *testing.T) {
	withServer(t, func(f *fixture) {
		for i := range uint64(10) {
			f.write(chunkAt(5, i), 0, fullSector)
		}
		stop := f.background(f.Server.Run)
		time.Sleep(10 * time.Second)
		data, err := f.disk.OpenFile(targetDir+"/chunks/data-00000", os.O_RDWR, 0)
		f.want(err, nil)
		f.want(errOf(data.WriteAt([]byte("!"), 0)), nil) // the first chunk
		time.Sleep(56500 * time.Millisecond)             // the pass starts after a minute, and takes a second per chunk
		stop()
		f.stop()
		f.start()
		defer f.background(f.Server.Run)()
		time.Sleep(6 * time.Second)
		want := wire.ScrubReply{Chunks: 10, Done: 10, Corrupt: 1, Unrecoverable: 1}
		f.wantEqual(*mustCall(f, wire.Scrub, &wire.ScrubRequest{}), want)
		f.want(errOf(f.read(chunkAt(5, 0))), syscall.EIO)
	})
}

func TestWeight(t *testing.T) {
	if a, b := weight(1000<<30, 100), weight(1024<<30, 100); a != b || weight(1024<<30, 50) != b/2 {
		t.Errorf("weights %d and %d: similar disks must be equal, and 50 %% must halve that", a, b)
	}
	if low, high := weight(0, 1), weight(1<<62, 10_000); low != 1 || high != 1<<31 {
		t.Errorf("weights range from %d to %d", low, high)
	}
}
