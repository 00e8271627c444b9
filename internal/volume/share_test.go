package volume_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
	"github.com/benchfs/benchfs/test/support/tier"
)

// sharedDir is a directory "d" in which two mounts have created a0 to a39 and b0 to b39. Both have shares of it.
type sharedDir struct {
	*simulate.Cluster
	ino  posix.Ino
	a, b *mount
}

func (d *sharedDir) at(name ...any) command.At {
	return command.At{Dir: d.ino, Path: fmt.Sprint(name...)}
}

// createNew is an open with O_EXCL. It reports whether the create was queued.
func (m *mount) createNew(at command.At) (queued bool, err error) {
	defer m.forget(at, command.At{Dir: at.Dir})
	m.fetch(command.At{Dir: at.Dir})
	if m.fetch(at).Ino != 0 {
		return false, syscall.EEXIST
	}
	if h, _ := m.CreateAsync(m.t.Context(), asRoot, at, os.O_WRONLY, 0o644, 0); h != nil {
		return true, h.Close()
	}
	h, err := m.Open(m.t.Context(), root, at, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644, 0)
	if err != nil {
		return false, err
	}
	return false, h.Close()
}

func (m *mount) mustQueueCreate(at command.At) {
	m.t.Helper()
	if queued, err := m.createNew(at); !queued || err != nil {
		m.t.Fatalf("create of %s was not queued: %v", at.Path, err)
	}
}

func (m *mount) mustQueueUnlink(at command.At) {
	m.t.Helper()
	defer m.forget(at, command.At{Dir: at.Dir})
	if _, err := m.MutateAsync(m.t.Context(), asRoot, &command.Unlink{At: at}); err != nil {
		m.t.Fatalf("unlink of %s was not queued", at.Path)
	}
}

func withSharedDir(t *testing.T, nodes int, test func(*testing.T, *sharedDir)) {
	synctest.Test(t, func(t *testing.T) {
		d := &sharedDir{Cluster: simulate.Up(t, nodes, nodes, chunkBytes)}
		defer d.Down()
		d.a, d.b = newMount(t, d.Cluster, "a", false), newMount(t, d.Cluster, "b", false)
		defer d.a.Close()
		defer d.b.Close()
		res, err := d.a.Mutate(t.Context(), root, &command.Mkdir{At: at("d"), Mode: 0o755})
		must(t, err)
		d.ino = res.Attr.Ino
		time.Sleep(15 * time.Second) // until all nodes vote
		for i := range 80 {
			m := []*mount{d.a, d.b}[i%2]
			_, err := m.createNew(d.at(m.name, i/2))
			must(t, err)
			time.Sleep(5 * time.Millisecond)
		}
		time.Sleep(200 * time.Millisecond)
		test(t, d)
	})
}

// Time stands still in these tests unless all are waiting, so only a recall can commit the queued changes.
func TestQueuedChangesAreVisible(t *testing.T) {
	for name, exists := range map[string]func(*testing.T, *sharedDir, string) bool{
		"lookup":     func(_ *testing.T, d *sharedDir, name string) bool { return d.b.fetch(d.at(name)).Ino != 0 },
		"own lookup": func(_ *testing.T, d *sharedDir, name string) bool { return d.a.fetch(d.at(name)).Ino != 0 },
		"listing": func(t *testing.T, d *sharedDir, name string) bool {
			r, err := d.b.ListDir(t.Context(), root, d.ino, "")
			must(t, err)
			return slices.ContainsFunc(r.Entries, func(e posix.Dirent) bool { return e.Name == name })
		},
		"mkdir": func(t *testing.T, d *sharedDir, name string) bool {
			_, err := d.b.Mutate(t.Context(), root, &command.Mkdir{At: d.at(name)})
			return errors.Is(err, syscall.EEXIST)
		},
		"mkdir by path": func(t *testing.T, d *sharedDir, name string) bool {
			_, err := d.b.Mutate(t.Context(), root, &command.Mkdir{At: at("d/" + name)})
			return errors.Is(err, syscall.EEXIST)
		},
		"stat by path": func(_ *testing.T, d *sharedDir, name string) bool {
			c := d.Client()
			defer c.Close()
			_, err := c.Stat("d/" + name)
			return err == nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			withSharedDir(t, 1, func(t *testing.T, d *sharedDir) {
				d.a.mustQueueCreate(d.at("a40"))
				if !exists(t, d, "a40") {
					t.Error("a new file is missing")
				}
			})
			withSharedDir(t, 1, func(t *testing.T, d *sharedDir) {
				d.b.fetch(d.at("b30"))
				d.a.mustQueueUnlink(d.at("b30"))
				if exists(t, d, "b30") {
					t.Error("an unlinked file is still there")
				}
			})
		})
	}
}

// The kernel keeps a directory locked during a lookup, so the commit that it recalls must need no invalidation there.
func TestRecallByLookupWaitsForNoTimer(t *testing.T) {
	withSharedDir(t, 1, func(t *testing.T, d *sharedDir) {
		d.a.mustQueueUnlink(d.at("b30"))
		unlocked, start := make(chan struct{}), time.Now()
		defer close(unlocked)
		d.b.lockedUntil.Store(&unlocked)
		if a := d.b.fetch(d.at("b30")); a.Ino != 0 || time.Since(start) > 100*time.Millisecond {
			t.Errorf("lookup found inode %d after %v", a.Ino, time.Since(start))
		}
	})
}

// Likewise if the name was absent when it was reserved, and has had the file only within that commit.
func TestRecallOfRenamesWaitsForNoTimer(t *testing.T) {
	withSharedDir(t, 1, func(t *testing.T, d *sharedDir) {
		for _, names := range [][2]string{{"b30", "x"}, {"x", "y"}} {
			rename := &command.Rename{Old: d.at(names[0]), New: d.at(names[1])}
			if _, err := d.a.MutateAsync(t.Context(), asRoot, rename); err != nil {
				t.Fatalf("rename %v was not queued", names)
			}
		}
		unlocked, start := make(chan struct{}), time.Now()
		defer close(unlocked)
		d.b.lockedUntil.Store(&unlocked)
		old, renamed := d.b.fetch(d.at("x")), d.b.fetch(d.at("y"))
		if old.Ino != 0 || renamed.Ino == 0 || time.Since(start) > 100*time.Millisecond {
			t.Errorf("lookups found inodes %d and %d after %v", old.Ino, renamed.Ino, time.Since(start))
		}
	})
}

func TestStrictMountSeesSharedDirectoryExactly(t *testing.T) {
	withSharedDir(t, 1, func(t *testing.T, d *sharedDir) {
		strict := newMount(t, d.Cluster, "strict", true)
		defer strict.Close()
		synctest.Wait()
		d.a.mustQueueCreate(d.at("a40"))
		if strict.stat(at("d")).Size != 81 {
			t.Errorf("the directory has %d entries, want 81", strict.stat(at("d")).Size)
		}
	})
}

// The new leader knows nothing of the reservation, and hears from its holder last.
func TestQueuedCreateSurvivesFailover(t *testing.T) {
	withSharedDir(t, 3, func(t *testing.T, d *sharedDir) {
		c := d.Client()
		status, err := admin.New(c).Status(t.Context())
		must(t, errors.Join(err, c.Close()))
		d.a.mustQueueCreate(d.at("a40"))
		for _, n := range d.Nodes {
			d.Net.Cut("a", n.Name)
		}
		d.Nodes[slices.IndexFunc(d.Nodes, func(n *simulate.Node) bool { return n.Name == status.Leader })].Stop()
		_, err = d.b.Cluster.FindLeader(t.Context())
		must(t, err)
		time.AfterFunc(500*time.Millisecond, d.Net.Heal)

		// The name is looked up alone, because a lookup of the directory would recall all of its shares.
		if d.b.fetch(d.at("a40")).Ino == 0 {
			t.Error("a lookup has missed the queued file")
		}
		if _, err := d.b.createNew(d.at("a40")); !errors.Is(err, syscall.EEXIST) {
			t.Errorf("second create returned %v, want EEXIST", err)
		}
		must(t, d.a.FlushOps(t.Context(), 0))
	})
}

func TestLateUnlinkSparesNewData(t *testing.T) {
	withSharedDir(t, 1, func(t *testing.T, d *sharedDir) {
		d.a.mustQueueUnlink(d.at("b29"))
		d.a.mustQueueUnlink(d.at("b30"))
		d.Net.Cut("a", d.Nodes[0].Name)
		d.b.appendTo(d.at("b30"), 7)
		must(t, d.b.Sync(t.Context()))
		d.Net.Heal()
		if err := d.a.FlushOps(t.Context(), d.ino); !errors.Is(err, syscall.EIO) {
			t.Errorf("fsync of the directory returned %v, want EIO", err)
		}
		if gone, kept := d.b.stat(d.at("b29")), d.b.stat(d.at("b30")); gone.Ino != 0 || kept.Size != 7 {
			t.Errorf("the untouched file is %+v and the modified one %+v", gone, kept)
		}
	})
}

// The mounts work through names of their own, and now and then race for the other's next name.
func TestRacesForReservedNames(t *testing.T) {
	withSharedDir(t, 3, func(t *testing.T, d *sharedDir) {
		const names = 1500
		var wins [2][names]atomic.Int32
		var position [2]atomic.Int32
		d.ImpairNetwork(0, 2*time.Millisecond)
		for phase, change := range []func(*mount, command.At) error{
			func(m *mount, at command.At) error {
				_, err := m.createNew(at)
				return err
			},
			func(m *mount, at command.At) error { return m.mutate(&command.Unlink{At: at}) },
		} {
			var ranks sync.WaitGroup
			before := d.a.countRPCs()
			for rank, m := range []*mount{d.a, d.b} {
				r := rand.New(rand.NewPCG(tier.Seed(t), uint64(rank)))
				try := func(series, i int) {
					m.fetch(command.At{Dir: d.ino})
					if change(m, d.at("r", series, ".", i)) == nil {
						wins[series][i].Add(1)
					}
				}
				ranks.Go(func() {
					for i := range names {
						position[rank].Store(int32(i))
						try(rank, i)
						if i%200 == 100*rank {
							try(1-rank, min(max(int(position[1-rank].Load())+r.IntN(5)-2, 0), names-1))
						}
						time.Sleep(10 * time.Millisecond)
					}
				})
			}
			ranks.Wait()
			must(t, errors.Join(d.a.Sync(t.Context()), d.b.Sync(t.Context())))
			for i := range 2 * names {
				if n := wins[i%2][i/2].Swap(0); n != 1 {
					t.Fatalf("phase %d: %d mounts have changed r%d.%d", phase, n, i%2, i/2)
				}
			}
			t.Logf("phase %d: %d RPCs", phase, d.a.countRPCs()-before)
		}
	})
}
