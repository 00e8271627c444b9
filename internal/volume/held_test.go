package volume_test

import (
	"errors"
	"fmt"
	"os"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
)

// withHeldRoot runs test while mount a has the delegation of the root. Time stands still unless all are waiting, so a
// commits nothing until it is asked to.
func withHeldRoot(t *testing.T, test func(t *testing.T, c *simulate.Cluster, a, b *mount)) {
	withTwoMounts(t, 0, func(t *testing.T, c *simulate.Cluster, a, b *mount) {
		time.Sleep(5 * time.Second) // until the mounts have their leases
		for i := range 8 {
			a.appendTo(at(fmt.Sprint(i)), 1)
		}
		must(t, a.FlushCloses(t.Context()))
		test(t, c, a, b)
	})
}

// queueFile creates a file without a commit, and stores its contents.
func (m *mount) queueFile(name, contents string) *volume.Handle {
	m.t.Helper()
	h, _ := m.CreateAsync(m.t.Context(), asRoot, at(name), os.O_WRONLY, 0o644, 0)
	if h == nil {
		m.t.Fatalf("create of %s was not queued", name)
	}
	write(m.t, h, []byte(contents), 0)
	must(m.t, h.Flush(m.t.Context()))
	return h
}

var (
	wholeFileLock   = command.Lock{Type: command.WriteLock, Flock: true, End: posix.FileSizeMax, Owner: 1}
	wholeFileUnlock = command.Lock{Type: command.Unlock, Flock: true, End: posix.FileSizeMax, Owner: 1}
)

func TestQueuedLockExcludesOtherMounts(t *testing.T) {
	withHeldRoot(t, func(t *testing.T, _ *simulate.Cluster, a, b *mount) {
		h := a.queueFile("lock", "")
		before := a.countRPCs()
		must(t, h.Lock(t.Context(), wholeFileLock))
		if n := a.countRPCs() - before; n > 0 {
			t.Errorf("the lock took %d requests", n)
		}
		if err := create(t, b.Volume, "lock").Lock(t.Context(), wholeFileLock); err != syscall.EAGAIN {
			t.Errorf("the other mount's lock = %v, want EAGAIN", err)
		}
	})
}

// A mount is cut off with a lock in its queue, for less than its session lasts. Another takes the lock meanwhile.
func TestOvertakenQueuedLockStopsWrites(t *testing.T) {
	for _, committed := range []bool{false, true} {
		withHeldRoot(t, func(t *testing.T, c *simulate.Cluster, a, b *mount) {
			data := a.queueFile("data", "old")
			must(t, a.FlushOps(t.Context(), 0))
			h := a.queueFile("lock", "")
			if committed {
				must(t, a.FlushOps(t.Context(), 0))
			}
			c.Net.Isolate(a.name)
			must(t, h.Lock(t.Context(), wholeFileLock))

			theirs := create(t, b.Volume, "lock")
			must(t, errors.Join(theirs.Lock(t.Context(), wholeFileLock), theirs.Lock(t.Context(), wholeFileUnlock)))

			c.Net.Heal()
			if _, err := data.WriteAt(t.Context(), []byte("new"), 0); !errors.Is(err, syscall.ESTALE) {
				t.Errorf("committed=%t: a write under the lost lock = %v, want ESTALE", committed, err)
			}
		})
	}
}

// Both mounts create, lock and unlock a file of one name, and the second has removed its own when the first returns.
func TestOvertakenLockFileIsReported(t *testing.T) {
	withHeldRoot(t, func(t *testing.T, c *simulate.Cluster, a, b *mount) {
		ours := a.queueFile("lock", "")
		c.Net.Isolate(a.name)
		must(t, errors.Join(ours.Lock(t.Context(), wholeFileLock), ours.Lock(t.Context(), wholeFileUnlock)))

		must(t, create(t, b.Volume, "lock").Lock(t.Context(), wholeFileLock))
		must(t, b.mutate(&command.Unlink{At: at("lock")}))
		c.Net.Heal()
		if err := a.FlushOps(t.Context(), 0); !errors.Is(err, syscall.EIO) {
			t.Errorf("the first mount's commit = %v, want EIO", err)
		}
	})
}

// These are the steps of SQLite with a rollback journal. The later transactions run under a lock delegation.
func TestUnlockCompletesTransaction(t *testing.T) {
	for _, transactions := range []int{1, 20} {
		withHeldRoot(t, func(t *testing.T, _ *simulate.Cluster, a, b *mount) {
			db := a.queueFile("db", "data")
			for range transactions {
				must(t, db.Lock(t.Context(), wholeFileLock))
				journal := a.queueFile("journal", "old data")
				must(t, errors.Join(journal.Sync(t.Context()), db.Sync(t.Context()), journal.Close()))
				must(t, a.mutate(&command.Unlink{At: at("journal")}))
				must(t, db.Lock(t.Context(), wholeFileUnlock))
			}
			a.Abort()
			time.Sleep(2 * timing.SessionTimeout)
			if _, err := b.Open(t.Context(), root, at("journal"), os.O_RDONLY, 0, 0); !errors.Is(err, syscall.ENOENT) {
				t.Errorf("after %d transactions, open of the journal = %v, want ENOENT", transactions, err)
			}
		})
	}
}

// A lock evicts the file's pages unless its version is known, and is the same as at the last lock.
func TestQueuedFileHasVersion(t *testing.T) {
	withHeldRoot(t, func(t *testing.T, _ *simulate.Cluster, a, b *mount) {
		ino := a.queueFile("db", "data").Ino()
		before := a.FindVersion(t.Context(), ino)
		b.appendTo(at("db"), 1)
		if after := a.FindVersion(t.Context(), ino); before == 0 || after == before {
			t.Errorf("version %d before another mount's write, and %d after it", before, after)
		}
	})
}

func TestTruncationOfUnreportedData(t *testing.T) {
	const flag = os.O_WRONLY | os.O_TRUNC
	for _, dies := range []bool{false, true} {
		withHeldRoot(t, func(t *testing.T, c *simulate.Cluster, a, b *mount) {
			h := a.queueFile("status", "a long line")
			must(t, errors.Join(a.FlushOps(t.Context(), 0), h.Close()))

			reader := a.OpenCached(t.Context(), root, h.Ino(), os.O_RDONLY)
			if a.OpenCached(t.Context(), root, h.Ino(), flag) != nil {
				t.Fatal("the file shrank in one generation, although a reader knows its size")
			}
			must(t, reader.Close())
			h = a.OpenCached(t.Context(), root, h.Ino(), flag)
			if h == nil {
				t.Fatal("the truncation needs the leader")
			}
			write(t, h, []byte("short"), 0)
			must(t, h.Flush(t.Context()))

			if dies {
				a.Abort()
				time.Sleep(2 * timing.SessionTimeout)
			}
			if got := string(readFile(t, b.Volume, "status")); got != "short" {
				t.Errorf("dies=%t: another mount reads %q", dies, got)
			}
			if !dies && a.OpenCached(t.Context(), root, h.Ino(), flag) != nil {
				t.Error("reported data was discarded without the leader")
			}
		})
	}
}

// The extension arrives after both delegations were taken by force. It must not void the writes that have followed it.
func TestLateExtensionKeepsBufferedWrites(t *testing.T) {
	withHeldRoot(t, func(t *testing.T, c *simulate.Cluster, a, b *mount) {
		h := a.queueFile("file", "a")
		must(t, a.FlushOps(t.Context(), 0))
		c.Net.Isolate(a.name)
		must(t, h.Truncate(t.Context(), 3))
		write(t, h, []byte("b"), 1)
		b.stat(at("file"))
		c.Net.Heal()

		must(t, h.Sync(t.Context()))
		if got := string(readFile(t, b.Volume, "file")); got != "ab\x00" {
			t.Errorf("another mount reads %q", got)
		}
	})
}

// removeTree empties a directory like rm -r.
func (m *mount) removeTree(dir posix.Ino) {
	listing, err := m.ListDir(m.t.Context(), root, dir, "")
	must(m.t, err)
	for _, e := range listing.Entries {
		if e.Type.IsDir() {
			m.removeTree(e.Ino)
		}
		must(m.t, m.mutate(&command.Unlink{At: command.At{Dir: dir, Path: e.Name}, Dir: e.Type.IsDir()}))
	}
}

// The first mount still has its lease and its delegations, and its kernel has all attributes.
func TestTakeoverCostsRequestsPerBatch(t *testing.T) {
	withHeldRoot(t, func(t *testing.T, _ *simulate.Cluster, a, b *mount) {
		const dirs = 200
		var last posix.Attr
		for i := range dirs {
			name := at(fmt.Sprint("dir", i))
			must(t, a.mutate(&command.Mkdir{At: name, Mode: 0o755}))
			link := command.At{Dir: a.stat(name).Ino, Path: "link"}
			must(t, a.mutate(&command.Symlink{At: link, Target: "target"}))
			last = a.stat(link)
		}
		time.Sleep(600 * time.Millisecond)

		before := a.countRPCs("meta.stream") + b.countRPCs()
		b.removeTree(posix.RootIno)
		if n := a.countRPCs("meta.stream") + b.countRPCs() - before; n > dirs/4 {
			t.Errorf("%d requests for %d directories", n, dirs)
		}
		a.mu.Lock()
		defer a.mu.Unlock()
		if time.Now().Before(a.cached[command.At{Dir: last.Ino}].until) {
			t.Error("the first mount's kernel still has the attributes of a removed file")
		}
	})
}
