package chunkserver

import (
	"testing"
	"time"

	"github.com/benchfs/benchfs/chunkstore/blobcache"
	"github.com/benchfs/benchfs/rpc/wire"
)

func TestCacheBorrowsAllButCredit(t *testing.T) {
	withServer(t, func(f *fixture) {
		const diskBytes, blobBytes = 256 << 20, 64 << 20
		f.disk.SetLimit(diskBytes)
		f.stop()
		f.start()
		target := f.storage.targets[0]
		f.want(target.disk.Preallocate(diskBytes), nil)

		for seq, credit := range []int64{200 << 20, 100 << 20} {
			request := &wire.ReserveSpaceRequest{Seq: uint64(seq + 1), Keep: credit}
			target.credits.reserve(time.Now(), request, 0, diskBytes)
			f.wantEqual(target.blobs.MakeRoom(blobcache.Group{}, blobBytes), credit+blobBytes < diskBytes)
			f.wantEqual(subtractMargin(target.disk.Preallocated()) >= credit, true)
		}
	})
}
