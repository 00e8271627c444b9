package rpc_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"math"
	"net"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/tcp"
)

// These benchmarks compare the cost of an RPC with a raw socket loop. Run them together:
//
//	go test -run '^$' -bench . ./rpc

const large = 4 << 20

// memory holds the data served by reads. It exceeds the CPU caches, as in a real server.
var memory = sync.OnceValue(func() []*bufpool.Buffer {
	all := make([]*bufpool.Buffer, 32)
	for i := range all {
		all[i] = bufpool.Get(large)
		clear(all[i].B)
	}
	return all
})

func serveMemory(s *rpc.Server) {
	memory() // fault in the pages before timing
	var next atomic.Uint32
	read := func(
		_ context.Context, r *wire.ReadChunkRequest, _ *bufpool.Buffer,
	) (*wire.ReadChunkReply, *bufpool.Buffer, error) {
		b := memory()[int(next.Add(1))%len(memory())]
		if r.Len == large {
			return &wire.ReadChunkReply{}, b.Retain(), nil
		}
		part := bufpool.Get(r.Len)
		copy(part.B, b.B)
		return &wire.ReadChunkReply{}, part, nil
	}
	rpc.HandleBulk(s, wire.ReadChunk, read, rpc.Inline)
	worker := wire.ReadChunk
	worker.ID, worker.Name = 0x7010, "test.worker"
	rpc.HandleBulk(s, worker, read)
	rpc.HandleBulk(s, wire.WriteChunk,
		func(context.Context, *wire.WriteChunkRequest, *bufpool.Buffer) (*wire.MutationReply, *bufpool.Buffer, error) {
			return nil, nil, nil
		})
}

// runCallers runs b.N operations on n goroutines. It also reports minimum latency and CPU time,
// which are less sensitive to noise than the mean.
func runCallers(b *testing.B, n int, op func(caller int) error) {
	var left, best atomic.Int64
	best.Store(math.MaxInt64)
	left.Store(int64(b.N))
	var wg sync.WaitGroup
	before := cpuTime()
	b.ResetTimer()
	for i := range n {
		wg.Go(func() {
			for left.Add(-1) >= 0 {
				begin := time.Now()
				if err := op(i); err != nil {
					b.Error(err)
					return
				}
				if d := int64(time.Since(begin)); d < best.Load() {
					best.Store(d)
				}
			}
		})
	}
	wg.Wait()
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "op/s")
	b.ReportMetric((cpuTime()-before)/float64(b.N), "cpu-µs/op")
	b.ReportMetric(float64(best.Load())/1e3, "best-µs")
}

// cpuTime returns the process's user and system CPU time in microseconds.
func cpuTime() float64 {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		panic(err)
	}
	return float64(u.Utime.Nano()+u.Stime.Nano()) / 1e3
}

func benchmarkRead(b *testing.B, size, n int, m wire.Method[wire.ReadChunkRequest, wire.ReadChunkReply]) {
	benchmarkReadOver(b, tcp.New(tcp.Config{}), size, n, m)
}

func benchmarkReadOver(
	b *testing.B, tr transport.Transport, size, n int, m wire.Method[wire.ReadChunkRequest, wire.ReadChunkReply],
) {
	h := start(b, tr, rpc.ServerConfig{}, serveMemory)
	b.SetBytes(int64(size))
	bufs := make([][]byte, n)
	for i := range bufs {
		bufs[i] = make([]byte, size)
	}
	runCallers(b, n, func(i int) error {
		_, _, err := rpc.CallBulk(b.Context(), h.client, h.addr, m, &wire.ReadChunkRequest{Len: size}, nil, bufs[i])
		return err
	})
}

func BenchmarkRead4KiB(b *testing.B) {
	worker := wire.ReadChunk
	worker.ID = 0x7010
	b.Run("bare", func(b *testing.B) { benchmarkBare(b, 4096, nil) })
	for _, n := range []int{1, 2, 4, 8, 64} {
		b.Run(fmt.Sprint("inline/callers=", n), func(b *testing.B) { benchmarkRead(b, 4096, n, wire.ReadChunk) })
		b.Run(fmt.Sprint("worker/callers=", n), func(b *testing.B) { benchmarkRead(b, 4096, n, worker) })
	}
}

func newTLSConfig(b *testing.B) *tls.Config {
	secret := filepath.Join(b.TempDir(), "secret")
	if err := os.WriteFile(secret, []byte("sixteen bytes at least"), 0o600); err != nil {
		b.Fatal(err)
	}
	t, err := auth.Open(auth.Files{Secret: secret})
	if err != nil {
		b.Fatal(err)
	}
	return t.TLSConfig()
}

// BenchmarkPingPong measures the fixed cost of a request under TLS, with one caller.
func BenchmarkPingPong(b *testing.B) {
	secure, worker := newTLSConfig(b), wire.ReadChunk
	worker.ID = 0x7010
	tr := tcp.New(tcp.Config{TLS: secure})
	b.Run("bare", func(b *testing.B) { benchmarkBare(b, 0, secure) })
	b.Run("inline", func(b *testing.B) { benchmarkReadOver(b, tr, 1, 1, wire.ReadChunk) })
	b.Run("worker", func(b *testing.B) { benchmarkReadOver(b, tr, 1, 1, worker) })
}

func BenchmarkRead4MiB(b *testing.B) {
	b.Run("bare", func(b *testing.B) { benchmarkBare(b, large, nil) })
	b.Run("callers=1", func(b *testing.B) { benchmarkRead(b, large, 1, wire.ReadChunk) })
	b.Run("callers=4", func(b *testing.B) { benchmarkRead(b, large, 4, wire.ReadChunk) })
	b.Run("tls/callers=4", func(b *testing.B) {
		benchmarkReadOver(b, tcp.New(tcp.Config{TLS: newTLSConfig(b)}), large, 4, wire.ReadChunk)
	})
}

func BenchmarkWrite4MiB(b *testing.B) {
	h := start(b, tcp.New(tcp.Config{}), rpc.ServerConfig{}, serveMemory)
	for _, n := range []int{1, 4} {
		b.Run(fmt.Sprint("callers=", n), func(b *testing.B) {
			b.SetBytes(large)
			runCallers(b, n, func(i int) error {
				out := memory()[i*7%len(memory())].B
				_, _, err := rpc.CallBulk(b.Context(), h.client, h.addr, wire.WriteChunk, &wire.WriteChunkRequest{},
					[][]byte{out}, nil)
				return err
			})
		})
	}
}

// benchmarkBare is the raw socket baseline: a 32-byte request, then a 16-byte header and the data
// in one writev. secure may be nil.
func benchmarkBare(b *testing.B, size int, secure *tls.Config) {
	memory()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		b.Fatal(err)
	}
	defer l.Close()
	if secure != nil {
		l = tls.NewListener(l, secure)
	}
	go func() {
		c, err := l.Accept()
		if err != nil {
			return
		}
		defer c.Close()
		request, header := make([]byte, 32), make([]byte, 16)
		for i := 0; ; i++ {
			if _, err := io.ReadFull(c, request); err != nil {
				return
			}
			reply := net.Buffers{header, memory()[i%len(memory())].B[:size]}
			if _, err := reply.WriteTo(c); err != nil {
				return
			}
		}
	}()
	c, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		b.Fatal(err)
	}
	defer c.Close()
	if secure != nil {
		c = tls.Client(c, secure)
	}
	request, header, data := make([]byte, 32), make([]byte, 16), make([]byte, size)
	b.SetBytes(int64(size))
	runCallers(b, 1, func(int) error {
		if _, err := c.Write(request); err != nil {
			return err
		}
		if _, err := io.ReadFull(c, header); err != nil {
			return err
		}
		_, err := io.ReadFull(c, data)
		return err
	})
}
