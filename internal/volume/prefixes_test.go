package volume_test

import (
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
)

// prefixMount is a mount on one of two hosts.
type prefixMount struct {
	*volume.Volume
	t      *testing.T
	random *rand.Rand // chooses between queued and committed operations
}

func withPrefixes(t *testing.T, test func(t *testing.T, m prefixMount, other *volume.Volume)) {
	defer func(old func() placement.HostID) { volume.LocalHost = old }(volume.LocalHost)
	volume.LocalHost = func() placement.HostID { return placement.HostOf("boot0", "") }
	synctest.Test(t, func(t *testing.T) {
		c := simulate.Up(t, 2, 1, chunkBytes)
		defer c.Down()
		c.Nodes[0].Stop()
		c.Nodes[1].CutPower(0) // another boot ID makes it another host
		for _, n := range c.Nodes {
			n.SetCapacity(4 << 30)
			n.Start()
		}
		time.Sleep(30 * time.Second)
		a, b := volume.Unwrap(c.Client()), volume.Unwrap(c.Client())
		defer a.Close()
		defer b.Close()
		a.EnableWriteBack()
		a.EnableLeases(func(posix.Ino, string) func() { return nil }, false)
		a.Usage.Mount.Store(true)
		test(t, prefixMount{a, t, rand.New(rand.NewPCG(1, 1))}, b)
	})
}

// save creates a file with n bytes at off, and returns the length of its prefix.
func (m prefixMount) save(name string, n int, off int64) uint64 {
	var h *volume.Handle
	if m.random.IntN(4) > 0 {
		h, _ = m.CreateAsync(m.t.Context(), asRoot, at(name), os.O_WRONLY, 0o644, 0)
	}
	if h == nil {
		h = create(m.t, m.Volume, name)
	}
	write(m.t, h, make([]byte, n), off)
	must(m.t, h.Flush(m.t.Context()))
	must(m.t, h.Close())
	r, err := m.Lookup(m.t.Context(), &wire.LookupRequest{At: at(name)})
	must(m.t, err)
	return r.Layout.Pinned.CountChunks()
}

func (m prefixMount) mutate(cmd command.Command) {
	if m.random.IntN(2) > 0 {
		if _, err := m.MutateAsync(m.t.Context(), asRoot, cmd); err == nil {
			return
		}
	}
	_, err := m.Mutate(m.t.Context(), root, cmd)
	must(m.t, err)
}

// A prefix depends on the files that may still be filled, and neither on the others nor on the pace.
func TestPrefixesMatchModel(t *testing.T) {
	for _, pause := range []time.Duration{0, 1100 * time.Millisecond} {
		withPrefixes(t, func(t *testing.T, m prefixMount, _ *volume.Volume) {
			full := m.save("first", 1, 0)
			var unfilled [placement.MaxLocalFiles]string
			for step := range 100 {
				time.Sleep(pause)
				name, free := fmt.Sprint(step), slices.Index(unfilled[:], "")
				n, off := m.random.IntN(2), m.random.Int64N(2)*chunkBytes
				if got, want := m.save(name, n, off), full/uint64(free+1); got != want || got == 0 {
					t.Fatalf("pause %v, step %d: a prefix of %d chunks, want %d", pause, step, got, want)
				}
				if n == 0 || off > 0 {
					unfilled[free] = name
				}
				old := &unfilled[m.random.IntN(8)]
				if *old == "" {
					continue
				}
				if _, err := m.Open(t.Context(), root, at(*old), os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0, 0); err == nil {
					t.Fatal("a file was created twice")
				}
				switch m.random.IntN(3) {
				case 0:
					m.mutate(&command.Unlink{At: at(*old)})
				case 1:
					m.save("tmp", 1, 0)
					m.mutate(&command.Rename{Old: at("tmp"), New: at(*old)})
				case 2:
					m.save(*old, chunkBytes, 0)
				}
				*old = ""
			}
		})
	}
}

func TestPrefixesReturnFromOtherMounts(t *testing.T) {
	withPrefixes(t, func(t *testing.T, m prefixMount, other *volume.Volume) {
		full := m.save("first", 1, 0)
		for i := range placement.MaxLocalFiles {
			m.save(fmt.Sprint(i), 0, 0)
		}
		_, err := other.Mutate(t.Context(), root, &command.Unlink{At: at("1")})
		must(t, err)
		h := create(t, other, "2")
		write(t, h, []byte("data"), 0)
		must(t, h.Close())
		time.Sleep(5 * time.Second)
		got := []uint64{m.save("large", 8*chunkBytes, 0)}
		time.Sleep(time.Second)
		got = append(got, m.save("a", 0, 0), m.save("b", 0, 0), m.save("c", 0, 0))
		if want := []uint64{0, full / 2, full / 3, 0}; full == 0 || !slices.Equal(got, want) {
			t.Errorf("prefixes of %v chunks, want %v", got, want)
		}
	})
}
