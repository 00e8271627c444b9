package chunkserver

import (
	"strings"
	"sync"
	"testing"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

var emptying = command.MarkEmptying(command.NewGeneration(11, true))

func (f *fixture) newEmptyingWrite(at wire.ChunkAddr, off int64) *wire.WriteChunkRequest {
	r := f.newWrite(at, off)
	r.Token = emptying
	return r
}

func TestFirstWriteEmptiesChunk(t *testing.T) {
	withServer(t, func(f *fixture) {
		at := chunkAt(5, 0)
		f.write(at, 0, "the old data")
		f.want(errOf(f.send(f.newEmptyingWrite(at, 2), "a")), nil)
		f.wantData(at, "\x00\x00a")
		f.wantSnapshot(at, 10, "the old data")

		// The chunk remembers its generation on disk.
		f.stop()
		f.start()
		f.want(errOf(f.send(f.newEmptyingWrite(at, 0), "b")), nil)
		f.wantData(at, "b\x00a")
	})
}

func TestConcurrentWritesEmptyChunkOnce(t *testing.T) {
	withServer(t, func(f *fixture) {
		const writes = 16
		for ino := posix.Ino(5); ino < 105; ino++ {
			at := chunkAt(ino, 0)
			f.write(at, 0, strings.Repeat("o", 2*writes))
			var all sync.WaitGroup
			for off := range int64(writes) {
				r := f.newEmptyingWrite(at, off)
				r.RequestID.OldestPending = 0
				all.Go(func() { f.want(errOf(f.send(r, "n")), nil) })
			}
			all.Wait()
			f.wantData(at, strings.Repeat("n", writes))
		}
	})
}

func TestDeferredFenceKeepsNewData(t *testing.T) {
	tokens := map[string]uint64{"beside the writer": emptying, "recovery": command.NewGeneration(12, true) - 1}
	for name, token := range tokens {
		t.Run(name, func(t *testing.T) {
			withServer(t, func(f *fixture) {
				untouched, rewritten := chunkAt(5, 0), chunkAt(6, 0)
				f.write(untouched, 0, "the old data")
				f.write(rewritten, 0, "the old data")
				f.want(errOf(f.send(f.newEmptyingWrite(rewritten, 0), "new")), nil)

				for at, want := range map[wire.ChunkAddr]string{untouched: "", rewritten: "new"} {
					r := &wire.FenceFileRequest{FileChunks: wholeFile(at.Chunk.Ino), Token: token, EmptiedIn: emptying}
					f.wantEqual(mustCall(f, wire.FenceFile, r).Written.End, int64(len(want)))
					f.wantData(at, want)
					f.wantSnapshot(at, 10, "the old data")
				}
			})
		})
	}
}

// A write to several ranges is stored in steps, and must not pass for old data in between.
func TestScatteredWritesEmptyChunkOnce(t *testing.T) {
	withServer(t, func(f *fixture) {
		const writes, ranges = 4, 16
		for ino := posix.Ino(5); ino < 105; ino++ {
			at := chunkAt(ino, 0)
			f.write(at, 0, "the old data")
			var all sync.WaitGroup
			for first := range int64(writes) {
				r := f.newEmptyingWrite(at, 0)
				r.RequestID.OldestPending = 0
				for i := range int64(ranges) {
					r.Extents = append(r.Extents, chunkmeta.Extent{Off: first + i*writes, Len: 1})
				}
				all.Go(func() { f.want(errOf(f.send(r, strings.Repeat("n", ranges))), nil) })
			}
			all.Wait()
			f.wantData(at, strings.Repeat("n", writes*ranges))
		}
	})
}

// The metadata can go back to an earlier generation when a dump is loaded.
func TestDeferredFenceKeepsLaterGenerations(t *testing.T) {
	withServer(t, func(f *fixture) {
		at := chunkAt(5, 0)
		f.overwrite(at, 20, "later")
		token := command.NewGeneration(1<<40, false) - 1
		mustCall(f, wire.FenceFile, &wire.FenceFileRequest{FileChunks: wholeFile(5), Token: token, EmptiedIn: emptying})
		f.wantData(at, "later")
	})
}
