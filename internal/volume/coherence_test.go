package volume_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/session"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
	"github.com/benchfs/benchfs/test/support/tier"
)

// mount is a volume below a model of the kernel, which keeps dentries and attributes until their timeout or an
// invalidation.
type mount struct {
	*volume.Volume
	t           *testing.T
	name        string
	metrics     *prometheus.Registry
	lockedUntil atomic.Pointer[chan struct{}] // if set, invalidations of dentries wait for it

	mu     sync.Mutex
	cached map[command.At]kernelEntry // attributes have no Path
}

type kernelEntry struct {
	attr  posix.Attr
	until time.Time
}

func newMount(t *testing.T, c *simulate.Cluster, name string, exact bool) *mount {
	m := &mount{t: t, name: name, metrics: prometheus.NewRegistry(), cached: map[command.At]kernelEntry{}}
	var err error
	m.Volume, err = volume.Dial(t.Context(),
		volume.Config{Servers: c.Addrs(), Transport: c.Net.Node(name), Registerer: m.metrics, NoAtime: true})
	must(t, err)
	m.EnableWriteBack()
	invalidate := func(ino posix.Ino, name string) {
		if unlocked := m.lockedUntil.Load(); unlocked != nil && name != "" {
			<-*unlocked
		}
		m.forget(command.At{Dir: ino}, command.At{Dir: ino, Path: name})
		if name == session.WholeDirectory {
			m.mu.Lock()
			defer m.mu.Unlock()
			maps.DeleteFunc(m.cached, func(at command.At, _ kernelEntry) bool { return at.Dir == ino })
		}
	}
	m.EnableLeases(func(ino posix.Ino, name string) func() { return func() { invalidate(ino, name) } }, exact)
	return m
}

func (m *mount) forget(all ...command.At) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, at := range all {
		delete(m.cached, at)
	}
}

// fetch is a LOOKUP or a GETATTR. Of a dentry, only the inode number is meaningful.
func (m *mount) fetch(at command.At) posix.Attr {
	m.mu.Lock()
	k := m.cached[at]
	m.mu.Unlock()
	if time.Now().Before(k.until) {
		return k.attr
	}
	e, ok := m.CachedEntry(at)
	if !ok {
		var err error
		e, err = m.FetchEntry(m.t.Context(), &wire.LookupRequest{At: at})
		if !errors.Is(err, syscall.ENOENT) {
			must(m.t, err)
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.cached[command.At{Dir: e.Attr.Ino}] = (kernelEntry{e.Attr, time.Now().Add(e.AttrTTL())})
	if at.Path != "" {
		m.cached[at] = kernelEntry{e.Attr, time.Now().Add(e.DentryTTL())}
	}
	return e.Attr
}

func (m *mount) stat(at command.At) posix.Attr {
	if a := m.fetch(at); a.Ino != 0 {
		return m.fetch(command.At{Dir: a.Ino})
	}
	return posix.Attr{}
}

// mutate forgets what the kernel does after a system call.
func (m *mount) mutate(cmd command.Command) error {
	paths := command.Paths(cmd)
	for _, at := range paths {
		defer m.forget(command.At{Dir: m.fetch(at).Ino}, command.At{Dir: at.Dir}, at)
	}
	if _, err := m.MutateAsync(m.t.Context(), asRoot, cmd); err != volume.ErrMustCommit {
		return err
	}
	_, err := m.Mutate(m.t.Context(), root, cmd)
	return err
}

// appendTo creates a file if necessary, and appends n bytes.
func (m *mount) appendTo(at command.At, n int) {
	var h *volume.Handle
	if m.fetch(at).Ino == 0 {
		h, _ = m.CreateAsync(m.t.Context(), asRoot, at, os.O_WRONLY, 0o644, 0)
	}
	var err error
	if h == nil {
		h, err = m.Open(m.t.Context(), root, at, os.O_WRONLY|os.O_CREATE, 0o644, 0)
		must(m.t, err)
	}
	_, _, err = h.Append(m.t.Context(), make([]byte, n))
	must(m.t, errors.Join(err, h.Flush(m.t.Context()), h.Close()))
	m.forget(at, command.At{Dir: at.Dir}, command.At{Dir: h.Ino()})
}

// countRPCs returns the number of requests so far, without those for file data and the given methods.
func (m *mount) countRPCs(except ...string) (n int) {
	except = append(except, "chunk.")
	families, err := m.metrics.Gather()
	must(m.t, err)
	for _, family := range families {
		for _, series := range family.GetMetric() {
			matches := func(method string) bool { return strings.Contains(series.String(), method) }
			if family.GetName() == "benchfs_rpc_client_requests_total" && !slices.ContainsFunc(except, matches) {
				n += int(series.GetCounter().GetValue())
			}
		}
	}
	return n
}

// modelFile is what all mounts must say of a file.
type modelFile struct {
	size  int64
	perm  posix.Mode
	links uint32
}

// namespaceModel holds the files of a few directories.
type namespaceModel struct {
	*rand.Rand
	dirs  []posix.Ino
	files map[command.At]*modelFile
}

func (n *namespaceModel) drawName() command.At {
	return command.At{Dir: n.dirs[n.IntN(len(n.dirs))], Path: fmt.Sprint(n.IntN(5))}
}

// change makes a random change through m.
func (n *namespaceModel) change(m *mount) {
	at, to := n.drawName(), n.drawName()
	f, victim := n.files[at], n.files[to]
	switch op := n.IntN(10); {
	case f == nil:
		n.files[at] = &modelFile{size: int64(n.IntN(20) / 16), perm: 0o644, links: 1}
		m.appendTo(at, int(n.files[at].size))
	case op < 2:
		f.size++
		m.appendTo(at, 1)
	case op < 4:
		f.perm = posix.Mode(n.IntN(0o1000))
		must(m.t, m.mutate(&command.SetAttr{At: command.At{Dir: m.fetch(at).Ino}, Mask: command.SetMode, Mode: f.perm}))
	case op < 5 && victim == nil:
		n.files[to], f.links = f, f.links+1
		must(m.t, m.mutate(&command.Link{Old: command.At{Dir: m.fetch(at).Ino}, New: to}))
	case op < 8 && victim != f:
		delete(n.files, at)
		if victim != nil {
			victim.links--
		}
		n.files[to] = f
		must(m.t, m.mutate(&command.Rename{Old: at, New: to}))
	default:
		delete(n.files, at)
		f.links--
		must(m.t, m.mutate(&command.Unlink{At: at}))
	}
}

// check compares a random name, and sometimes its directory, with the model.
func (n *namespaceModel) check(m *mount) error {
	at, want := n.drawName(), modelFile{}
	if f := n.files[at]; f != nil {
		want = *f
	}
	if a := m.stat(at); (modelFile{a.Size, a.Mode.Perm(), a.Nlink}) != want {
		return fmt.Errorf("%s says that %+v is %+v, want %+v", m.name, at, a, want)
	}
	if n.IntN(4) > 0 {
		return nil
	}
	entries := 0
	for other := range n.files {
		if other.Dir == at.Dir {
			entries++
		}
	}
	listing, err := m.ListDir(m.t.Context(), root, at.Dir, "")
	must(m.t, err)
	size := int(m.fetch(command.At{Dir: at.Dir}).Size)
	if len(listing.Entries) != entries || m.name == "exact" && size != entries {
		return fmt.Errorf("%s: %d has size %d and %+v, want %d entries", m.name, at.Dir, size, listing, entries)
	}
	return nil
}

// Whatever a mount or its kernel has cached reflects every change that has returned, on any mount. The pauses and
// bursts lead to lapsed leases, back-off and delegations.
func TestCachesMatchModel(t *testing.T) {
	for seed := range uint64(4) {
		seed += tier.Seed(t)
		synctest.Test(t, func(t *testing.T) {
			// With every other seed, the leader keeps evicting.
			limit := func(c *config.Config) { c.Cache.MaxCapabilities = int(seed % 2 * 32) }
			c := simulate.Up(t, 3, 3, chunkBytes, limit)
			defer c.Down()
			n := &namespaceModel{Rand: rand.New(rand.NewPCG(seed, 0)), files: map[command.At]*modelFile{}}
			mounts := []*mount{newMount(t, c, "a", false), newMount(t, c, "b", false), newMount(t, c, "exact", true)}
			for _, m := range mounts {
				defer m.Close()
				res, err := m.Mutate(t.Context(), root, &command.Mkdir{At: at(m.name), Mode: 0o755})
				must(t, err)
				n.dirs = append(n.dirs, res.Attr.Ino)
			}
			c.ImpairNetwork(0, 2*time.Millisecond)
			for burst := range 100 {
				writers, readers := mounts[n.IntN(3):], mounts[n.IntN(3):]
				for range n.IntN(16) {
					n.change(writers[n.IntN(len(writers))])
					for range burst % 3 * 3 {
						if err := n.check(readers[n.IntN(len(readers))]); err != nil {
							t.Fatalf("seed %d, burst %d: %v", seed, burst, err)
						}
					}
				}
				if burst%25 == 24 { // one of these is the leader
					node := c.Nodes[burst/25%3]
					node.Stop()
					node.Start()
				}
				time.Sleep([]time.Duration{0, 0, 0, 600, 3000, 14_000}[n.IntN(6)] * time.Millisecond)
			}
		})
	}
}

// withTwoMounts runs test on one node that has the given number of files.
func withTwoMounts(t *testing.T, files int, test func(t *testing.T, c *simulate.Cluster, a, b *mount)) {
	synctest.Test(t, func(t *testing.T) {
		c := simulate.Up(t, 1, 1, chunkBytes)
		defer c.Down()
		a, b := newMount(t, c, "a", false), newMount(t, c, "b", false)
		defer a.Close()
		defer b.Close()
		for i := range files {
			a.appendTo(at(fmt.Sprint(i)), 1)
		}
		test(t, c, a, b)
	})
}

// readAll reads the files like a process on a mount.
func (m *mount) readAll(files int) {
	for i := range files {
		ino := m.stat(at(fmt.Sprint(i))).Ino
		h := m.OpenCached(m.t.Context(), root, ino, os.O_RDONLY)
		var err error
		if h == nil {
			h, err = m.Open(m.t.Context(), root, command.At{Dir: ino}, os.O_RDONLY, 0, 0)
			must(m.t, err)
		}
		_, err = h.ReadAll(m.t.Context())
		must(m.t, errors.Join(err, h.Close()))
	}
}

// A change waits for its revocations. The test changes the size, because a reply that shows a new name or mode has a
// second reason to wait. TestCachesMatchModel rarely sees a revocation come late.
func TestChangeWaitsForLateRevocation(t *testing.T) {
	withTwoMounts(t, 1, func(t *testing.T, c *simulate.Cluster, writer, reader *mount) {
		time.Sleep(time.Second) // until the close is committed, and the file can be cached
		file := command.At{Dir: reader.stat(at("0")).Ino}
		if _, ok := reader.CachedEntry(file); !ok {
			t.Fatal("the file is not cached")
		}

		c.Net.Cut(c.Nodes[0].Name, reader.name)
		defer c.Net.Heal()
		time.AfterFunc(time.Second, c.Net.Heal)
		writer.appendTo(at("0"), 1)
		if size := reader.fetch(file).Size; size != 2 {
			t.Errorf("the reader sees %d bytes, want 2", size)
		}
	})
}

func TestCacheOutlastsIdleTime(t *testing.T) {
	const files = 500
	withTwoMounts(t, files, func(t *testing.T, _ *simulate.Cluster, writer, reader *mount) {
		reader.readAll(files)
		time.Sleep(10 * time.Minute)
		for _, m := range []*mount{writer, reader} {
			before := m.countRPCs()
			m.readAll(files)
			if before == 0 || m.countRPCs()-before > files/100 {
				t.Errorf("%s: the RPCs went from %d to %d", m.name, before, m.countRPCs())
			}
		}
	})
}

// An idle mount sends one request per five seconds, and delays nobody, while another changes all that it has cached.
func TestIdleMountIsLeftAlone(t *testing.T) {
	const files = 600
	withTwoMounts(t, files, func(t *testing.T, _ *simulate.Cluster, busy, idle *mount) {
		idle.readAll(files)
		time.Sleep(time.Minute)
		before, start := idle.countRPCs(), time.Now()
		for i := range files {
			must(t, busy.mutate(&command.Unlink{At: at(fmt.Sprint(i))}))
			time.Sleep(100 * time.Millisecond)
		}
		if n, elapsed := idle.countRPCs()-before, time.Since(start); n == 0 || n > 13 || elapsed > 62*time.Second {
			t.Errorf("%d requests in %v", n, elapsed)
		}
		if a := idle.stat(at("0")); a.Ino != 0 {
			t.Errorf("a removed file is still cached: %+v", a)
		}
	})
}

// A file's times come from the clocks of clients and former leaders, which may be ahead.
func TestFileFromTheFutureIsCached(t *testing.T) {
	withTwoMounts(t, 0, func(t *testing.T, c *simulate.Cluster, a, b *mount) {
		c.Nodes[0].Skew.Store(int64(time.Hour))
		a.appendTo(at("file"), 1)
		c.Nodes[0].Skew.Store(0)
		time.Sleep(time.Second)
		ahead := b.stat(at("file")).Ctime.Time().After(time.Now())
		if _, ok := b.CachedEntry(at("file")); !ok || !ahead {
			t.Errorf("cached = %t, ctime is ahead = %t", ok, ahead)
		}
	})
}

// A file that was opened without an RPC survives its removal by either mount, however soon that follows.
func TestUnreportedOpenPinsFile(t *testing.T) {
	withTwoMounts(t, 10, func(t *testing.T, c *simulate.Cluster, a, b *mount) {
		for i, remover := range []*mount{a, b, b, b, b, b, b} { // the last ones are queued
			name := at(fmt.Sprint(i))
			h := b.OpenCached(t.Context(), root, b.stat(name).Ino, os.O_RDONLY)
			if h == nil {
				t.Fatal("the open needs an RPC")
			}
			defer func() {
				if data, err := h.ReadAll(t.Context()); err != nil || len(data) != 1 {
					t.Errorf("file %d: read %q, %v", i, data, err)
				}
			}()
			must(t, remover.mutate(&command.Unlink{At: name}))
		}
		must(t, b.FlushOps(t.Context(), 0))
		c.Net.Isolate(b.name)
		time.Sleep(5 * time.Second)
		c.Net.Heal()
	})
}

// An idle mount learns that it was fenced only from the renewal that its next write triggers. That write must not be
// buffered under the lost delegation.
func TestFencedWriterDoesNotBuffer(t *testing.T) {
	for range 10 { // the write races with the revocation
		withTwoMounts(t, 0, func(t *testing.T, c *simulate.Cluster, a, b *mount) {
			time.Sleep(15 * time.Second)
			h := create(t, a.Volume, "log")
			_, _, err := h.Append(t.Context(), []byte("a1\n"))
			must(t, errors.Join(err, h.Flush(t.Context()), h.Sync(t.Context())))
			time.Sleep(15 * time.Second)
			c.Net.Isolate(a.name)
			g, err := b.Open(t.Context(), root, at("log"), os.O_WRONLY, 0, 0)
			must(t, err)
			_, _, err = g.Append(t.Context(), []byte("b1\n"))
			must(t, errors.Join(err, g.Flush(t.Context()), g.Close()))
			time.Sleep(time.Second)
			c.Net.Heal()
			off, _, err := h.Append(t.Context(), []byte("a2\n"))
			if err = errors.Join(err, h.Flush(t.Context())); err != nil || off != 6 {
				t.Errorf("appended at %d, %v, want 6; the file holds %q", off, err, readFile(t, b.Volume, "log"))
			}
		})
	}
}

// A close may be deferred, but not past an fsync of the file, as in "cp a b; sync b".
func TestSyncCommitsClose(t *testing.T) {
	withTwoMounts(t, 0, func(t *testing.T, c *simulate.Cluster, a, b *mount) {
		time.Sleep(15 * time.Second)
		h := create(t, a.Volume, "file")
		write(t, h, []byte("one"), 0)
		ino := b.stat(at("file")).Ino // makes Flush return the delegation, which leaves the close nothing to report
		write(t, h, []byte("two"), 3)
		must(t, errors.Join(h.Flush(t.Context()), h.Close()))
		h, err := a.Open(t.Context(), root, at("file"), os.O_RDONLY, 0, 0)
		must(t, err)
		must(t, errors.Join(h.Sync(t.Context()), h.Close()))
		c.Net.Isolate(a.name)
		defer c.Net.Heal()
		if attr, err := b.Getattr(t.Context(), ino); err != nil || attr.Writing {
			t.Errorf("Getattr = %+v, %v, want a closed file", attr, err)
		}
	})
}

// If a writer comes and goes between two reads, only the data version shows that the prefetched blocks are stale. In
// real time, a late close or the age of the blocks often discards them anyway.
func TestUnseenWriterVoidsReadahead(t *testing.T) {
	for name, read := range map[string]func(*volume.Handle, context.Context, []byte, int64) (int, error){
		"ReadAt":   (*volume.Handle).ReadAt,
		"ReadNext": (*volume.Handle).ReadNext,
	} {
		t.Run(name, func(t *testing.T) {
			withTwoMounts(t, 0, func(t *testing.T, _ *simulate.Cluster, writer, reader *mount) {
				const half = 8 * chunkBytes
				fillAndOpen := func(value byte) *volume.Handle {
					w := create(t, writer.Volume, "file")
					write(t, w, bytes.Repeat([]byte{value}, 2*half), 0)
					must(t, errors.Join(w.Flush(t.Context()), w.Close(), writer.Sync(t.Context())))
					ino := reader.stat(at("file")).Ino
					if e, ok := reader.CachedEntry(command.At{Dir: ino}); !ok || e.Attr.Writing {
						t.Fatalf("CachedEntry = %+v, %t, want a closed file", e.Attr, ok)
					}
					h, err := reader.Open(t.Context(), root, at("file"), os.O_RDONLY, 0, 0)
					must(t, err)
					return h
				}

				time.Sleep(15 * time.Second) // until the new leader knows all open files
				first := fillAndOpen(1)
				defer first.Close()
				got := make([]byte, chunkBytes)
				for off := int64(0); off < half; off += chunkBytes {
					_, err := read(first, t.Context(), got, off)
					must(t, err)
				}
				time.Sleep(100 * time.Millisecond) // the blocks arrive

				second := fillAndOpen(2)
				defer second.Close()
				if _, used := reader.ReadaheadPool().Size(); used == 0 {
					t.Fatal("nothing is prefetched")
				}
				if _, err := read(second, t.Context(), got, half); err != nil || got[0] != 2 {
					t.Errorf("read %d, %v, want the new data", got[0], err)
				}
			})
		})
	}
}
