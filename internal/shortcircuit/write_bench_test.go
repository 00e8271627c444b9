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

	"github.com/benchfs/benchfs/internal/bufpool"
)

const (
	writeBytes = 4 << 20
	writers    = 8
	rounds     = 16
)

// A way brings a client's data into memory of the node, which it returns.
type way func(p []byte) ([]byte, error)

// BenchmarkWriteWays says what writes through shared memory would gain: it has the least that either way must do, and no calls.
func BenchmarkWriteWays(b *testing.B) {
	b.Run("socket", func(b *testing.B) { writeBy(b, bySocket) })
	b.Run("shared", func(b *testing.B) { writeBy(b, bySharedMemory) })
}

func writeBy(b *testing.B, open func(*testing.B) way) {
	f, err := os.OpenFile(filepath.Join(b.TempDir(), "data"), os.O_CREATE|os.O_WRONLY|unix.O_DIRECT, 0o600)
	if err != nil {
		b.Skip(err)
	}
	defer f.Close()
	var ways [writers]way
	for i := range ways {
		ways[i] = open(b)
	}
	table := crc32.MakeTable(crc32.Castagnoli)
	pass := func() {
		var all errgroup.Group
		for i, carry := range ways {
			all.Go(func() (err error) {
				data := bufpool.Get(writeBytes)
				defer data.Release()
				var p []byte
				for r := 0; r < rounds && err == nil; r++ {
					clear(data.B) // as a program fills it
					if p, err = carry(data.B); err == nil {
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
	pass() // makes the file
	b.SetBytes(writers * rounds * writeBytes)
	for b.Loop() {
		pass()
	}
}

func bySocket(b *testing.B) way {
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
	b.Cleanup(func() { client.Close(); node.Close(); buf.Release() })
	return func(p []byte) ([]byte, error) {
		var send errgroup.Group
		send.Go(func() error { _, err := client.Write(p); return err })
		_, err := io.ReadFull(node, buf.B)
		return buf.B, errors.Join(err, send.Wait())
	}
}

func bySharedMemory(b *testing.B) way {
	m, err := unix.Mmap(-1, 0, writeBytes, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_SHARED)
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { _ = unix.Munmap(m) })
	clear(m)
	_ = unix.Madvise(m, unix.MADV_COLLAPSE) // huge pages, as the arena has, where the kernel can
	return func(p []byte) ([]byte, error) { return m[:copy(m, p)], nil }
}
