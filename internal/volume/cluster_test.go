package volume_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
)

const chunkBytes = 16 << 10

var root = &posix.Cred{}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func at(name string) command.At { return command.At{Dir: posix.RootIno, Path: name} }

// withMounts runs test with two volumes that cache and buffer like mounts, on one simulated node.
func withMounts(t *testing.T, test func(t *testing.T, node *simulate.Node, a, b *volume.Volume)) {
	synctest.Test(t, func(t *testing.T) {
		c := simulate.Up(t, 1, 1, chunkBytes)
		defer c.Down()
		a, b := volume.Unwrap(c.Client()), volume.Unwrap(c.Client())
		defer a.Close()
		defer b.Close()
		for _, v := range []*volume.Volume{a, b} {
			v.EnableWriteBack()
			v.EnableLeases(func(posix.Ino, string) func() { return nil }, false)
		}
		time.Sleep(15 * time.Second) // until the new leader knows all open files
		test(t, c.Nodes[0], a, b)
	})
}

func create(t *testing.T, v *volume.Volume, name string) *volume.Handle {
	t.Helper()
	h, err := v.Open(t.Context(), root, at(name), os.O_RDWR|os.O_CREATE, 0o644, 0)
	must(t, err)
	return h
}

func write(t *testing.T, h *volume.Handle, data []byte, off int64) {
	t.Helper()
	_, err := h.WriteAt(t.Context(), data, off)
	must(t, err)
}

func readFile(t *testing.T, v *volume.Volume, name string) []byte {
	t.Helper()
	h, err := v.Open(t.Context(), root, at(name), os.O_RDONLY, 0, 0)
	must(t, err)
	defer h.Close()
	data, err := h.ReadAll(t.Context())
	must(t, err)
	return data
}

// modifyRandomly makes the same change to a file and to its expected contents.
func modifyRandomly(t *testing.T, source *rand.ChaCha8, h *volume.Handle, want []byte) (_ []byte, err error) {
	r, ctx, size := rand.New(source), t.Context(), int64(len(want))
	off, n := r.Int64N(12*chunkBytes), 1+r.Int64N(3*chunkBytes)
	data := make([]byte, n)
	_, _ = source.Read(data)
	grown := append(want, make([]byte, max(off+n-size, 0))...)
	switch r.IntN(10) {
	case 0:
		return grown[:off], h.Truncate(ctx, off)
	case 1:
		return grown, h.Allocate(ctx, 0, off, n)
	case 2:
		clear(grown[off : off+n])
		return grown, h.Allocate(ctx, unix.FALLOC_FL_ZERO_RANGE, off, n)
	case 3:
		clear(grown[off : off+n])
		mode := []uint32{unix.FALLOC_FL_PUNCH_HOLE, unix.FALLOC_FL_ZERO_RANGE}[n%2]
		return grown[:size], h.Allocate(ctx, mode|unix.FALLOC_FL_KEEP_SIZE, off, n)
	case 4:
		_, _, err = h.Append(ctx, data)
		return append(want, data...), err
	case 5:
		_, err = h.CopyTo(ctx, h, 0, size, n)
		return append(want, want[:min(n, size)]...), err
	default:
		_, err = h.WriteAt(ctx, data, off)
	}
	copy(grown[off:], data)
	return grown, err
}

func TestFileMatchesModel(t *testing.T) {
	withMounts(t, func(t *testing.T, _ *simulate.Node, writer, reader *volume.Volume) {
		source := rand.NewChaCha8([32]byte{1})
		var want []byte
		for round := range 10 {
			h := create(t, writer, "file")
			for range 12 {
				var err error
				want, err = modifyRandomly(t, source, h, want)
				must(t, err)
			}
			got := bytes.Repeat([]byte{1}, len(want)+1)
			if n, err := h.ReadAt(t.Context(), got, 0); err != io.EOF || !bytes.Equal(got[:n], want) {
				t.Fatalf("round %d: the writer reads other data: %d of %d bytes, %v", round, n, len(want), err)
			}
			must(t, errors.Join(h.Flush(t.Context()), h.Close()))
			if got := readFile(t, reader, "file"); !bytes.Equal(got, want) {
				t.Fatalf("round %d: another mount reads other data: %d of %d bytes", round, len(got), len(want))
			}
			writer, reader = reader, writer
			time.Sleep(2 * time.Second) // until the file no longer counts as shared
		}
	})
}

func TestSeekInSparseFile(t *testing.T) {
	withMounts(t, func(t *testing.T, _ *simulate.Node, a, _ *volume.Volume) {
		const start, end, size = 100 * chunkBytes, 102 * chunkBytes, 200 * chunkBytes
		h := create(t, a, "file")
		must(t, h.Truncate(t.Context(), size))
		write(t, h, make([]byte, end-start), start)
		for _, tt := range []struct {
			whence    int
			off, want int64
			err       error
		}{
			{unix.SEEK_DATA, 0, start, nil},
			{unix.SEEK_DATA, end - 1, end - 1, nil},
			{unix.SEEK_DATA, end, 0, syscall.ENXIO},
			{unix.SEEK_HOLE, 5, 5, nil},
			{unix.SEEK_HOLE, start, end, nil},
			{unix.SEEK_HOLE, size, 0, syscall.ENXIO},
		} {
			if got, err := h.Seek(t.Context(), tt.off, tt.whence); got != tt.want || err != tt.err {
				t.Errorf("Seek(%d, %d) = %d, %v, want %d, %v", tt.off, tt.whence, got, err, tt.want, tt.err)
			}
		}
	})
}

func TestAppendsOfTwoMountsStayWhole(t *testing.T) {
	withMounts(t, func(t *testing.T, _ *simulate.Node, a, b *volume.Volume) {
		const count = 20
		line := func(mount int) []byte { return []byte(strings.Repeat(fmt.Sprint(mount), 3000) + "\n") }
		var wg sync.WaitGroup
		for i, h := range []*volume.Handle{create(t, a, "log"), create(t, b, "log")} {
			wg.Go(func() {
				for range count {
					_, _, err := h.Append(t.Context(), line(i))
					if err := errors.Join(err, h.Flush(t.Context())); err != nil {
						t.Error(err)
					}
				}
			})
		}
		wg.Wait()
		log := readFile(t, a, "log")
		for i := range 2 {
			if n := bytes.Count(log, line(i)); n != count || len(log) != 2*count*len(line(i)) {
				t.Errorf("mount %d has %d whole lines in %d bytes, want %d", i, n, len(log), count)
			}
		}
	})
}

func TestInterruptedCloseStoresData(t *testing.T) {
	withMounts(t, func(t *testing.T, node *simulate.Node, a, b *volume.Volume) {
		h := create(t, a, "file")
		write(t, h, []byte("data"), 0)
		node.Stop()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if err := h.Flush(ctx); !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("Flush = %v, want the context's error", err)
		}
		must(t, h.Close())
		node.Start()
		time.Sleep(30 * time.Second)
		if got := readFile(t, b, "file"); string(got) != "data" {
			t.Errorf("the file has %q", got)
		}
	})
}

func TestLostBufferIsReportedOnce(t *testing.T) {
	withMounts(t, func(t *testing.T, node *simulate.Node, a, _ *volume.Volume) {
		h := create(t, a, "file")
		write(t, h, []byte("data"), 0)
		if !h.NeedsFlush() {
			t.Fatal("the write was not buffered")
		}
		node.Stop()
		if err := h.Flush(t.Context()); !errors.Is(err, syscall.EIO) {
			t.Errorf("Flush = %v, want EIO", err)
		}
		node.Start()
		if err := h.Sync(t.Context()); !errors.Is(err, syscall.EIO) {
			t.Errorf("first Sync = %v, want EIO", err)
		}
		must(t, h.Sync(t.Context()))
	})
}

// A mount acknowledges mutations with predicted attributes. Others must find just those, at once.
func TestPredictionsMatchLeader(t *testing.T) {
	withMounts(t, func(t *testing.T, _ *simulate.Node, a, b *volume.Volume) {
		predicted := map[string]posix.Attr{}
		for i := range 20 {
			name := fmt.Sprint(i)
			cmd := []command.Command{
				&command.Mkdir{At: at(name), Mode: 0o777, Umask: 0o27}, &command.Symlink{At: at(name), Target: "to"},
			}[i%2]
			if e, err := a.MutateAsync(t.Context(), asRoot, cmd); err == nil {
				predicted[name] = e.Attr
			}
		}
		if len(predicted) < 10 {
			t.Fatalf("only %d mutations were asynchronous", len(predicted))
		}
		for name, want := range predicted {
			got, err := b.FetchEntry(t.Context(), &wire.LookupRequest{At: at(name)})
			must(t, err)
			want.Version, want.DataVersion = got.Attr.Version, got.Attr.DataVersion
			if got.Attr != want {
				t.Errorf("%s is %+v, but was predicted as %+v", name, got.Attr, want)
			}
		}
	})
}

func TestCreateRecallsNegativeEntry(t *testing.T) {
	withMounts(t, func(t *testing.T, _ *simulate.Node, a, b *volume.Volume) {
		_, err := a.FetchEntry(t.Context(), &wire.LookupRequest{At: at("file")})
		must(t, err)
		e, ok := a.CachedEntry(at("file"))
		if !ok || e.Attr.Ino != 0 || e.DentryTTL() != 0 {
			t.Fatalf("CachedEntry = %+v, %v, want a negative entry that the kernel may not cache", e, ok)
		}
		create(t, b, "file")
		if _, ok := a.CachedEntry(at("file")); ok || e.DentryTTL() > 0 {
			t.Errorf("after the create: cached %v, timeout %v, want neither", ok, e.DentryTTL())
		}
	})
}

var asRoot = volume.Caller{Cred: root}
