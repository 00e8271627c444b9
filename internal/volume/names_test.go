package volume_test

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
	"github.com/benchfs/benchfs/test/support/tier"
)

// job is three mounts of one node, and some empty directories.
type job struct {
	*simulate.Cluster
	mounts []*mount
	dirs   []posix.Ino
}

func withJob(t *testing.T, dirs int, test func(*testing.T, *job)) {
	synctest.Test(t, func(t *testing.T) {
		j := &job{Cluster: simulate.Up(t, 1, 1, chunkBytes)}
		defer j.Down()
		for _, name := range []string{"a", "b", "c"} {
			m := newMount(t, j.Cluster, name, false)
			defer m.Close()
			j.mounts = append(j.mounts, m)
		}
		for i := range dirs {
			res, err := j.mounts[0].Mutate(t.Context(), root, &command.Mkdir{At: at(fmt.Sprint(i)), Mode: 0o755})
			must(t, err)
			j.dirs = append(j.dirs, res.Attr.Ino)
		}
		time.Sleep(15 * time.Second)
		test(t, j)
	})
}

// cost counts the requests for metadata, and those among them that need a commit.
type cost struct{ rpcs, commits float64 }

func (j *job) sumCosts() (sum cost) {
	for _, m := range j.mounts {
		sum.rpcs += float64(m.countRPCs())
		sum.commits += float64(m.countRPCs("meta.lookup", "meta.readdir", `meta.reserve"`, "meta.stream", "keepalive"))
	}
	return sum
}

// measure lets the mounts take turns at step, and returns the mean cost of a call.
func (j *job) measure(steps int, step func(m *mount, i int)) cost {
	before := j.sumCosts()
	for i := range steps {
		step(j.mounts[i%len(j.mounts)], i)
		time.Sleep(100 * time.Microsecond)
	}
	time.Sleep(200 * time.Millisecond) // for the last commits
	after := j.sumCosts()
	return cost{(after.rpcs - before.rpcs) / float64(steps), (after.commits - before.commits) / float64(steps)}
}

func (m *mount) mustCreate(at command.At) {
	_, err := m.createNew(at)
	must(m.t, err)
}

// walkAndMutate is mutate after the permission checks of the kernel's path walk.
func (m *mount) walkAndMutate(cmd command.Command) {
	for _, at := range command.Paths(cmd) {
		m.fetch(command.At{Dir: at.Dir})
	}
	must(m.t, m.mutate(cmd))
}

// A change of a shared directory costs about one RPC per name and hardly any commit, however the names are spelled.
func TestCostOfSharedDirectories(t *testing.T) {
	const files, spread = 900, 16
	r := rand.New(rand.NewPCG(tier.Seed(t), 0))
	for spelling, spell := range map[string]func(int) string{
		"numbered": func(i int) string { return fmt.Sprint("f", i) },
		"hashed":   func(i int) string { return fmt.Sprintf("%x", sha256.Sum256(fmt.Append(nil, i))) },
		"random":   func(int) string { return fmt.Sprintf("%c%x", 'A'+r.IntN(26), r.Uint64()) },
	} {
		withJob(t, 1+spread, func(t *testing.T, j *job) {
			check := func(work string, limit cost, step func(*mount, int)) {
				got := j.measure(files, step)
				t.Logf("%s, %s: %.2f", work, spelling, got)
				if got.rpcs > limit.rpcs || got.commits > limit.commits {
					t.Errorf("%s, %s: RPCs and commits per file = %.2f, want at most %.2f", work, spelling, got, limit)
				}
			}
			var names []command.At
			check("create", cost{1.3, 0.2}, func(m *mount, i int) {
				names = append(names, command.At{Dir: j.dirs[0], Path: spell(i)})
				m.mustCreate(names[i])
			})

			// Each mount caches all names, and removes an arbitrary third of them.
			time.Sleep(2 * time.Second)
			for _, m := range j.mounts {
				_, err := m.ListDir(t.Context(), root, j.dirs[0], "")
				must(t, err)
			}
			order := r.Perm(files)
			check("remove", cost{1.6, 0.2}, func(m *mount, i int) {
				m.walkAndMutate(&command.Unlink{At: names[order[i]]})
			})

			publish := func(m *mount, i int, from, to posix.Ino) {
				temporary := command.At{Dir: from, Path: spell(files + i)}
				m.mustCreate(temporary)
				m.walkAndMutate(&command.Rename{Old: temporary, New: command.At{Dir: to, Path: spell(i)}})
			}
			check("rename", cost{2.3, 0.2}, func(m *mount, i int) { publish(m, i, j.dirs[0], j.dirs[0]) })
			check("move", cost{2.8, 0.4}, func(m *mount, i int) { publish(m, i, j.dirs[0], j.dirs[1+i%spread]) })
		})
	}
}

// If each name is needed by the others at once, it must cost no more than a synchronous create.
func TestCostOfBarrier(t *testing.T) {
	withJob(t, 1, func(t *testing.T, j *job) {
		got := j.measure(600, func(m *mount, i int) {
			flag := command.At{Dir: j.dirs[0], Path: fmt.Sprint(i)}
			poll := func(want bool) {
				for _, other := range j.mounts {
					if other != m && (other.fetch(flag).Ino != 0) != want {
						t.Fatalf("%s: flag %d exists = %t", other.name, i, !want)
					}
				}
			}
			poll(false)
			m.mustCreate(flag)
			poll(true)
		})
		t.Logf("%.2f", got)
		if got.commits > 1.2 {
			t.Errorf("%.2f commits per flag", got.commits)
		}
	})
}

// The kernel may cache the attributes of a file that another mount merely has open, as it has a flag file for a moment.
func TestIdleWriterLeavesAttributesCached(t *testing.T) {
	withJob(t, 1, func(t *testing.T, j *job) {
		writer, reader := j.mounts[0], j.mounts[1]
		name := command.At{Dir: j.dirs[0], Path: "file"}
		h, err := writer.Open(t.Context(), root, name, os.O_CREATE|os.O_WRONLY, 0o644, 0)
		must(t, err)
		defer h.Close()

		for size := range int64(3) {
			time.Sleep(2 * time.Second) // after which a stat ends the writer's delegation
			for _, m := range []*mount{reader, writer} {
				m.stat(name)
				e, _ := m.CachedEntry(name)
				if cached := e.AttrTTL() > 0; cached != (m == reader) {
					t.Errorf("the kernel of %s may cache the attributes: %t", m.name, cached)
				}
			}
			_, err := h.WriteAt(t.Context(), []byte{1}, size)
			must(t, err)
			if got := reader.stat(name).Size; got != size+1 {
				t.Errorf("size = %d, want %d", got, size+1)
			}
		}
	})
}

func TestRecallOfNameLeavesShare(t *testing.T) {
	withSharedDir(t, 1, func(t *testing.T, d *sharedDir) {
		d.a.mustQueueCreate(d.at("wanted"))
		d.a.fetch(d.at("next"))
		if d.b.fetch(d.at("wanted")).Ino == 0 {
			t.Error("the new file is missing")
		}
		d.a.mustQueueCreate(d.at("next"))
	})
}

// nameModel is the inode of each name that one rank uses.
type nameModel struct {
	*rand.Rand
	names  []command.At
	inodes map[command.At]posix.Ino
	queued int
}

func (n *nameModel) draw() command.At { return n.names[n.IntN(len(n.names))] }

func (n *nameModel) check(m *mount, at command.At) {
	m.fetch(command.At{Dir: at.Dir})
	if got := m.fetch(at).Ino; got != n.inodes[at] {
		m.t.Errorf("%s says that %+v is inode %d, want %d", m.name, at, got, n.inodes[at])
	}
}

// change creates, removes or renames at, and returns the name that it has changed last.
func (n *nameModel) change(m *mount, at command.At) command.At {
	n.check(m, at)
	switch to := n.draw(); {
	case n.inodes[at] == 0:
		h, _ := m.CreateAsync(m.t.Context(), asRoot, at, os.O_WRONLY, 0o644, 0)
		var err error
		if h != nil {
			n.queued++
		} else {
			h, err = m.Open(m.t.Context(), root, at, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644, 0)
			must(m.t, err)
		}
		n.inodes[at] = h.Ino()
		must(m.t, h.Close())
		m.forget(at, command.At{Dir: at.Dir})
	case to == at || n.IntN(2) == 0:
		m.walkAndMutate(&command.Unlink{At: at})
		delete(n.inodes, at)
	default:
		n.check(m, to)
		m.walkAndMutate(&command.Rename{Old: at, New: to})
		n.inodes[to] = n.inodes[at]
		delete(n.inodes, at)
		return to
	}
	return at
}

// Ranks run at once, each with names of its own in all directories, and use any mount for each call. Names collide
// seldom enough for most changes to be queued, and every mount must see each as soon as it has returned.
func TestSharedNamesMatchModel(t *testing.T) {
	for _, ranks := range []int{1, 8} {
		withJob(t, 3, func(t *testing.T, j *job) {
			j.ImpairNetwork(0, time.Millisecond)
			var models []*nameModel
			var running sync.WaitGroup
			for rank := range ranks {
				n := &nameModel{Rand: rand.New(rand.NewPCG(tier.Seed(t), uint64(rank)))}
				n.inodes = map[command.At]posix.Ino{}
				for i := range 150 {
					n.names = append(n.names, command.At{Dir: j.dirs[i%len(j.dirs)], Path: fmt.Sprint(n.Uint64())})
				}
				models = append(models, n)
				running.Go(func() { n.run(j.mounts, 1600/ranks) })
			}
			running.Wait()

			want, got := map[command.At]posix.Ino{}, map[command.At]posix.Ino{}
			for i, dir := range j.dirs {
				listing, err := j.mounts[i].ListDir(t.Context(), root, dir, "")
				must(t, errors.Join(err, j.mounts[i].FlushOps(t.Context(), 0)))
				for _, e := range listing.Entries {
					got[command.At{Dir: dir, Path: e.Name}] = e.Ino
				}
			}
			for _, n := range models {
				maps.Copy(want, n.inodes)
			}
			if !maps.Equal(got, want) {
				t.Errorf("%d ranks: the listings have %v, want %v", ranks, got, want)
			}
			if !slices.ContainsFunc(models, func(n *nameModel) bool { return n.queued > 0 }) {
				t.Errorf("%d ranks: no create was queued", ranks)
			}
		})
	}
}

func (n *nameModel) run(mounts []*mount, steps int) {
	for range steps {
		m, other := mounts[n.IntN(len(mounts))], mounts[n.IntN(len(mounts))]
		at := n.draw()
		watched := n.IntN(16) == 0
		if watched {
			n.check(other, at)
		}
		last := n.change(m, at)
		for n.IntN(3) == 0 {
			last = n.change(m, last)
		}
		if watched {
			n.check(other, at)
			n.check(other, last)
		}
		time.Sleep(time.Duration(n.IntN(20)) * time.Millisecond)
	}
}

// A name that a sweep has taken out of all caches must be revoked again once a mount has fetched it.
func TestSweptNameIsCachedAgain(t *testing.T) {
	withSharedDir(t, 1, func(t *testing.T, d *sharedDir) {
		reader := newMount(t, d.Cluster, "reader", false)
		defer reader.Close()
		time.Sleep(500 * time.Millisecond)
		for i := range 20 {
			d.a.mustQueueUnlink(d.at("b", i))
		}
		synctest.Wait()
		if _, cached := d.b.CachedEntry(d.at("b30")); cached {
			t.Fatal("the name was not swept")
		}
		reader.fetch(d.at("b30"))
		if _, cached := reader.CachedEntry(d.at("b30")); !cached {
			t.Fatal("the name was not granted")
		}
		d.a.mustQueueUnlink(d.at("b30"))
		if reader.fetch(d.at("b30")).Ino != 0 {
			t.Error("an unlinked file is still there")
		}
	})
}

// A holder that sleeps through the recall of one name loses its share, and must be told so before it resumes.
func TestSilentHolderHearsOfLostShare(t *testing.T) {
	withSharedDir(t, 1, func(t *testing.T, d *sharedDir) {
		ctx, cluster := t.Context(), d.a.Cluster
		mutate := func(h command.Header, cmd command.Command) *wire.MutateReply {
			r, err := route.CallLeader(ctx, cluster, wire.Mutate(cmd.Kind()), &command.Entry{Header: h, Cmd: cmd})
			must(t, err)
			return r
		}
		id := mutate(command.Header{}, &command.SessionOpen{}).Session
		renew := func() []wire.Revocation {
			r, err := route.CallLeader(ctx, cluster, wire.KeepAlive, &wire.KeepAliveRequest{Session: id, Lease: true})
			must(t, err)
			return r.Revocations
		}
		renew()
		mutate(command.Header{Session: id, Seq: 1}, &command.Delegate{Dir: d.ino, Shared: true})
		req := &wire.ReserveRequest{Session: id, At: d.at("x"), Absent: true}
		_, err := route.CallLeader(ctx, cluster, wire.Reserve, req)
		must(t, err)

		d.b.fetch(req.At)
		recallsShare := func(r wire.Revocation) bool { return r.Take == wire.CapExcl && r.Name == "" }
		if got := renew(); !slices.ContainsFunc(got, recallsShare) {
			t.Errorf("the next lease comes with %+v, and no recall of the share", got)
		}
	})
}

func TestMoveFromShareReplacesPrivateFile(t *testing.T) {
	withSharedDir(t, 1, func(t *testing.T, d *sharedDir) {
		res, err := d.a.Mutate(t.Context(), root, &command.Mkdir{At: at("private"), Mode: 0o755})
		must(t, err)

		// The second report makes the first file look like another client's work to the check of late operations.
		for _, name := range []string{"old", "other"} {
			d.a.appendTo(command.At{Dir: res.Attr.Ino, Path: name}, 1)
			must(t, d.a.Sync(t.Context()))
		}
		d.a.mustQueueCreate(d.at("new"))
		move := &command.Rename{Old: d.at("new"), New: command.At{Dir: res.Attr.Ino, Path: "old"}}
		if _, err := d.a.MutateAsync(t.Context(), asRoot, move); err != nil {
			t.Fatal("the move was not queued")
		}
		must(t, d.a.FlushOps(t.Context(), d.ino))
	})
}
