package chunkserver

import (
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

func TestReadChunks(t *testing.T) {
	withServer(t, func(f *fixture) {
		read := func(reads ...wire.ReadChunkRequest) (string, error) {
			p, r := make([]byte, chunkBytes), &wire.ReadChunksRequest{Reads: reads}
			_, n, err := rpc.CallBulk(f.Context(), f.cfg.RPC, nodeAddr, wire.ReadChunks, r, nil, p)
			return string(p[:n]), err
		}
		a := wire.ReadChunkRequest{ChunkAddr: chunkAt(7, 0), Len: 3}
		b := wire.ReadChunkRequest{ChunkAddr: chunkAt(8, 0), Len: 3}
		f.write(a.ChunkAddr, 0, "one")
		f.write(b.ChunkAddr, 0, strings.Repeat("x", chunkBytes)) // which stays in a pooled buffer
		short, elsewhere, huge := a, a, a
		short.Len, elsewhere.Target, huge.Len = 4, 2, wire.MaxBatchReadBytes

		got, err := read(a, b, short, b)
		f.want(err, nil)
		padding := strings.Repeat("\x00", sector-3)
		f.wantEqual(got, "one"+padding+"xxx"+padding)
		f.wantClass(errOf(read(elsewhere)), wire.Redirect)
		f.want(errOf(read(a, elsewhere)), syscall.EINVAL)
		f.want(errOf(read(a, huge)), syscall.EINVAL)
		f.want(errOf(read(slices.Repeat([]wire.ReadChunkRequest{a}, wire.MaxBatchReads+1)...)), syscall.EINVAL)
	})
}
