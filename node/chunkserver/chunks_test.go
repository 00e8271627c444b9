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

func TestWriteChunks(t *testing.T) {
	withServer(t, func(f *fixture) {
		write := func(data string, writes ...wire.ChunkWrite) (*wire.WriteChunksReply, error) {
			r := &wire.WriteChunksRequest{Writes: writes}
			body := [][]byte{[]byte(data)}
			reply, _, err := rpc.CallBulk(f.Context(), f.cfg.RPC, nodeAddr, wire.WriteChunks, r, body, nil)
			return reply, err
		}
		a := wire.ChunkWrite{WriteChunkRequest: *f.newWrite(chunkAt(7, 0), 0), Len: 3}
		b := wire.ChunkWrite{WriteChunkRequest: *f.newWrite(chunkAt(8, 0), 0), Len: 2}
		invalid, elsewhere, negative := b, b, b
		invalid.Off, elsewhere.Target, negative.Len = -1, 2, -1

		reply, err := write("aaabbcc", a, b, invalid)
		f.want(err, nil)
		f.wantEqual(len(reply.Writes), 2)
		f.wantData(a.ChunkAddr, "aaa")
		f.wantData(b.ChunkAddr, "bb")

		// A retry of one file is a duplicate.
		f.want(errOf(f.send(&b.WriteChunkRequest, "xx")), nil)
		f.wantData(b.ChunkAddr, "bb")

		tooMany := slices.Repeat([]wire.ChunkWrite{a}, wire.MaxBatchWrites+1)
		f.want(errOf(write(strings.Repeat("aaa", len(tooMany)), tooMany...)), syscall.EINVAL)
		f.want(errOf(write("aaab", a, b)), syscall.EINVAL)
		f.want(errOf(write("aaabb", a, elsewhere)), syscall.EINVAL)
		f.want(errOf(write("aaabb", a, negative)), syscall.EINVAL)
	})
}
