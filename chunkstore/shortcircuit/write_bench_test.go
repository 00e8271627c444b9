package shortcircuit_test

import (
	"errors"
	"hash/crc32"
	"io"
	"net"
	"os"
	"path/filepath"
	"testing"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/bufpool"
)

const (
	writeBytes = 4 << 20
	writers    = 8
	rounds     = 16
)

// writePath copies a client's data into the node's memory and returns that memory.
type writePath func(p []byte) ([]byte, error)

// BenchmarkWritePaths estimates the benefit of writing through shared memory instead of a socket.
// Both paths do the minimum work, without RPC overhead.
func BenchmarkWritePaths(b *testing.B) {
	b.Run("socket", func(b *testing.B) { benchmarkWrites(b, newSocketPath) })
	b.Run("shared", func(b *testing.B) { benchmarkWrites(b, newSharedMemoryPath) })
}

func benchmarkWrites(b *testing.B, open func(*testing.B) writePath) {
	f, err := os.OpenFile(filepath.Join(b.TempDir(), "data"), os.O_CREATE|os.O_WRONLY|unix.O_DIRECT, 0o600)
	if err != nil {
		b.Skip(err)
	}
	defer f.Close()
	var paths [writers]writePath
	for i := range paths {
		paths[i] = open(b)
	}
	table := crc32.MakeTable(crc32.Castagnoli)
	pass := func() {
		var all errgroup.Group
		for i, send := range paths {
			all.Go(func() (err error) {
				data := bufpool.Get(writeBytes)
				defer data.Release()
				var p []byte
				for r := 0; r < rounds && err == nil; r++ {
					clear(data.B) // simulate the application filling the buffer
					p, err = send(data.B)
					if err == nil {
						crc32.Checksum(p, table)
						_, err = f.WriteAt(p, int64(r*writers+i)*writeBytes)
					}
				}
				return err
			})
		}
		if err := errors.Join(all.Wait(), f.Sync()); err != nil {
			b.Fatal(err)
		}
	}
	pass() // allocate the file
	b.SetBytes(writers * rounds * writeBytes)
	for b.Loop() {
		pass()
	}
}

func newSocketPath(b *testing.B) writePath {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		b.Fatal(err)
	}
	defer l.Close()
	client, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		b.Fatal(err)
	}
	node, err := l.Accept()
	if err != nil {
		b.Fatal(err)
	}
	buf := bufpool.Get(writeBytes)
	b.Cleanup(func() {
		client.Close()
		node.Close()
		buf.Release()
	})
	return func(p []byte) ([]byte, error) {
		var send errgroup.Group
		send.Go(func() error {
			_, err := client.Write(p)
			return err
		})
		_, err := io.ReadFull(node, buf.B)
		return buf.B, errors.Join(err, send.Wait())
	}
}

func newSharedMemoryPath(b *testing.B) writePath {
	m, err := unix.Mmap(-1, 0, writeBytes, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_SHARED)
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { _ = unix.Munmap(m) })
	clear(m)
	_ = unix.Madvise(m, unix.MADV_COLLAPSE) // use huge pages if possible, like bufpool
	return func(p []byte) ([]byte, error) { return m[:copy(m, p)], nil }
}
