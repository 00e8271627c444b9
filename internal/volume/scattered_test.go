package volume_test

import (
	"bytes"
	"errors"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
)

const pageBytes = 4096

// incrementPages concurrently adds 1 to the first byte of the pages at offsets, like a writeback of a mapping. The
// first update is held until all others wait, so that those form one batch.
func incrementPages(t *testing.T, h *volume.Handle, offsets []int64, beforeBatch func()) []error {
	errs := make([]error, len(offsets))
	gate := make(chan struct{})
	var calls sync.WaitGroup
	for i, off := range offsets {
		calls.Go(func() {
			errs[i] = h.Update(t.Context(), off, pageBytes, func(p []byte) {
				<-gate
				p[0]++
			})
		})
		synctest.Wait()
	}
	time.Sleep(time.Second)
	beforeBatch()
	close(gate)
	calls.Wait()
	return errs
}

// listOffsets returns n multiples of stride.
func listOffsets(n int, stride int64) (offsets []int64) {
	for i := range int64(n) {
		offsets = append(offsets, i*stride)
	}
	return offsets
}

// countReads returns how many requests m has sent to read chunks.
func (m *mount) countReads() (n int) {
	families, err := m.metrics.Gather()
	must(m.t, err)
	for _, family := range families {
		for _, series := range family.GetMetric() {
			isRead := strings.Contains(series.String(), "chunk.read")
			if isRead && family.GetName() == "benchfs_rpc_client_requests_total" {
				n += int(series.GetCounter().GetValue())
			}
		}
	}
	return n
}

func TestScatteredUpdatesShareReads(t *testing.T) {
	const pages, stride = 64, 128 << 10
	for _, tt := range []struct {
		name         string
		stored, size int64 // bytes; a hole follows those that are stored
		maxReads     int
	}{
		{"dense", pages * stride, pages * stride, 5},
		{"ends in a hole", 40*stride + 100, pages * stride, 28},
		{"ends within a page", 40*stride + 100, 40*stride + 100, 4},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := simulate.Up(t, 1, 1, 4<<20)
				defer c.Down()
				m := newMount(t, c, "a", false)
				defer m.Close()
				h := create(t, m.Volume, "file")
				want := make([]byte, pages*stride)
				for i := range tt.stored {
					want[i] = byte(i % 251)
				}
				write(t, h, want[:tt.stored], 0)
				must(t, errors.Join(h.Truncate(t.Context(), tt.size), h.Sync(t.Context())))

				offsets := listOffsets(pages, stride)
				must(t, errors.Join(incrementPages(t, h, offsets, func() {})...))
				if n := m.countReads(); n == 0 || n > tt.maxReads {
					t.Errorf("%d pages have taken %d reads, want at most %d", pages, n, tt.maxReads)
				}
				for _, off := range offsets {
					want[off]++
				}
				want = want[:max(tt.size, offsets[pages-1]+pageBytes)]
				if got := readFile(t, m.Volume, "file"); !bytes.Equal(got, want) {
					t.Errorf("the file differs from what was stored: %d of %d bytes", len(got), len(want))
				}
			})
		})
	}
}

func TestUpdatesOfSeveralChunksShareTimeout(t *testing.T) {
	withMounts(t, func(t *testing.T, node *simulate.Node, a, _ *volume.Volume) {
		const chunks = 20
		h := create(t, a, "file")
		write(t, h, make([]byte, chunks*chunkBytes), 0)
		must(t, h.Sync(t.Context()))

		// The clock is simulated, so this counts timeouts.
		start := time.Now()
		errs := incrementPages(t, h, listOffsets(chunks, chunkBytes), node.Stop)
		elapsed := time.Since(start)
		for i, err := range errs {
			if !errors.Is(err, syscall.EIO) {
				t.Errorf("update %d = %v, want EIO", i, err)
			}
		}
		start = time.Now()
		if err := h.Update(t.Context(), 0, pageBytes, func([]byte) {}); err == nil {
			t.Fatal("an update has succeeded without a node")
		}
		if timeout := time.Since(start); elapsed > 4*timeout {
			t.Errorf("%d updates have failed after %v, and a single one after %v", chunks, elapsed, timeout)
		}
		node.Start()
	})
}

func TestFullTargetAcceptsOverwritesInBatch(t *testing.T) {
	withMounts(t, func(t *testing.T, node *simulate.Node, a, b *volume.Volume) {
		const chunks = 32
		h := create(t, a, "file")
		must(t, h.Truncate(t.Context(), chunks*chunkBytes))
		isStored := func(off int64) bool { return off%(2*chunkBytes) == 0 }
		offsets := listOffsets(2*chunks, chunkBytes/2)
		for _, off := range offsets {
			if isStored(off) {
				write(t, h, make([]byte, pageBytes), off)
			}
		}
		must(t, h.Sync(t.Context()))
		node.FillDisk()

		// The target still has space within its data files.
		filler := create(t, a, "filler")
		for {
			_, _, err := filler.Append(t.Context(), make([]byte, pageBytes))
			if errors.Is(errors.Join(err, filler.Flush(t.Context())), syscall.ENOSPC) {
				break
			}
			must(t, err)
		}

		// Some holes may be filled with space that the target has reclaimed meanwhile.
		errs := incrementPages(t, h, offsets, func() {})
		if !errors.Is(errors.Join(errs...), syscall.ENOSPC) {
			t.Error("the target is not full")
		}
		got := readFile(t, b, "file")
		for i, off := range offsets {
			isRefused := !isStored(off) && errors.Is(errs[i], syscall.ENOSPC)
			if !isRefused && (errs[i] != nil || got[off] == 0) {
				t.Errorf("update at %d = %v, and has left %d", off, errs[i], got[off])
			}
		}
	})
}

func TestUpdatesOfTwoMountsAreAtomic(t *testing.T) {
	withMounts(t, func(t *testing.T, _ *simulate.Node, a, b *volume.Volume) {
		// The pages overlap, some straddle two chunks, and at first all lie past the end of the file.
		const rounds = 10
		offsets := listOffsets(40, 3000)
		var calls sync.WaitGroup
		for _, h := range []*volume.Handle{create(t, a, "file"), create(t, b, "file")} {
			for _, off := range offsets {
				calls.Go(func() {
					for range rounds {
						if err := h.Update(t.Context(), off, pageBytes, func(p []byte) { p[0]++ }); err != nil {
							t.Error(err)
						}
					}
				})
			}
		}
		calls.Wait()
		want := make([]byte, offsets[len(offsets)-1]+pageBytes)
		for _, off := range offsets {
			want[off] = 2 * rounds
		}
		if got := readFile(t, a, "file"); !bytes.Equal(got, want) {
			t.Error("an update was lost or applied twice")
		}
	})
}
