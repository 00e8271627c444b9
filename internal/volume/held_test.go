package volume_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
	"github.com/benchfs/benchfs/test/support/tier"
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

// The mount is cut off with the removal of the journal in its queue. The next holder of the lock will roll the
// transaction back, so the call that ends the transaction must fail. No other mount has taken the lock.
func TestUnlockReportsLostTransaction(t *testing.T) {
	downgrade := wholeFileLock
	downgrade.Type = command.ReadLock
	for name, tt := range map[string]struct {
		end        command.Lock
		isDuring   bool  // the session expires during that call, and not before it
		wantOthers error // of another mount's read lock afterwards
	}{
		"unlock":               {end: wholeFileUnlock},
		"unlock during outage": {end: wholeFileUnlock, isDuring: true},
		"downgrade":            {end: downgrade, wantOthers: syscall.EAGAIN},
	} {
		t.Run(name, func(t *testing.T) {
			withHeldRoot(t, func(t *testing.T, c *simulate.Cluster, a, b *mount) {
				db := a.queueFile("db", "data")
				must(t, db.Lock(t.Context(), wholeFileLock))
				journal := a.queueFile("journal", "old data")
				must(t, errors.Join(journal.Sync(t.Context()), db.Sync(t.Context()), journal.Close()))

				c.Net.Isolate(a.name)
				must(t, a.mutate(&command.Unlink{At: at("journal")}))
				const outage = timing.SessionTimeout + 5*time.Second
				time.AfterFunc(outage, c.Net.Heal)
				if !tt.isDuring {
					time.Sleep(2 * outage)
				}

				if err := db.Lock(t.Context(), tt.end); !errors.Is(err, syscall.EIO) {
					t.Errorf("the end of the transaction = %v, want EIO", err)
				}
				b.stat(at("journal"))
				theirs := create(t, b.Volume, "db")
				if err := theirs.Lock(t.Context(), downgrade); err != tt.wantOthers {
					t.Errorf("another mount's read lock = %v, want %v", err, tt.wantOthers)
				}

				// The loss is reported once, so that the program can continue.
				must(t, errors.Join(theirs.Lock(t.Context(), wholeFileUnlock), db.Lock(t.Context(), wholeFileUnlock)))
			})
		})
	}
}

// Requests for other ranges neither end a transaction nor get its error.
func TestLostTransactionConcernsOnlyItsLock(t *testing.T) {
	withHeldRoot(t, func(t *testing.T, c *simulate.Cluster, a, _ *mount) {
		db := a.queueFile("db", "data")
		lockByte := func(kind uint8, offset int64) error {
			return db.Lock(t.Context(), command.Lock{Type: kind, Start: offset, End: offset, Owner: 1})
		}
		must(t, lockByte(command.WriteLock, 0))
		journal := a.queueFile("journal", "old data")
		must(t, errors.Join(db.Sync(t.Context()), journal.Close()))

		c.Net.Isolate(a.name)
		must(t, a.mutate(&command.Unlink{At: at("journal")}))
		time.Sleep(2 * timing.SessionTimeout)
		c.Net.Heal()

		must(t, errors.Join(lockByte(command.ReadLock, 1), lockByte(command.Unlock, 1)))
		if err := lockByte(command.Unlock, 0); !errors.Is(err, syscall.EIO) {
			t.Errorf("the unlock of the transaction's range = %v, want EIO", err)
		}
	})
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

// The other mount's stat makes the leader recover the file's size, which must not pass for a write of that mount.
func TestLateChangeConflictsOnlyWithWrites(t *testing.T) {
	for _, writes := range []bool{false, true} {
		for _, removes := range []bool{false, true} {
			withHeldRoot(t, func(t *testing.T, c *simulate.Cluster, a, b *mount) {
				h := a.queueFile("file", "a")
				must(t, a.FlushOps(t.Context(), 0))
				c.Net.Isolate(a.name)
				var late command.Command = &command.SetAttr{At: command.At{Dir: h.Ino()}, Mask: command.SetMode}
				if removes {
					late = &command.Unlink{At: at("file")}
				}
				must(t, a.mutate(late))

				create(t, b.Volume, "unrelated")
				b.stat(at("file"))
				if writes {
					b.appendTo(at("file"), 1)
					must(t, b.FlushCloses(t.Context()))
				}
				c.Net.Heal()
				if err := a.FlushOps(t.Context(), 0); (err != nil) != writes {
					t.Errorf("commit of the late %v = %v; the other mount has written: %t", late.Kind(), err, writes)
				}
			})
		}
	}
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

// withHeldRootOnTwoHosts is like withHeldRoot for a cluster in which an occasional mkdir must be committed.
func withHeldRootOnTwoHosts(t *testing.T, test func(t *testing.T, c *simulate.Cluster, a, b *mount)) {
	synctest.Test(t, func(t *testing.T) {
		c := simulate.Up(t, 2, 1, chunkBytes)
		defer c.Down()
		c.Nodes[1].CutPower(0) // another boot ID makes it another host
		c.Nodes[1].Start()
		time.Sleep(30 * time.Second)

		a, b := newMount(t, c, "a", false), newMount(t, c, "b", false)
		defer a.Close()
		defer b.Close()
		time.Sleep(5 * time.Second) // until the mounts have their leases
		for i := range 8 {
			a.appendTo(at(fmt.Sprint(i)), 1)
		}
		must(t, a.FlushCloses(t.Context()))
		test(t, c, a, b)
	})
}

func TestOccasionalMkdirTakesOneCommit(t *testing.T) {
	withHeldRootOnTwoHosts(t, func(t *testing.T, _ *simulate.Cluster, a, b *mount) {
		const dirs = 5
		before := a.countRPCs()
		for i := range dirs {
			name := at(fmt.Sprint("dir", i))
			must(t, a.mutate(&command.Mkdir{At: name, Mode: 0o755}))
			a.mustQueueCreate(command.At{Dir: a.stat(name).Ino, Path: "file"})
		}
		if n := a.countRPCs() - before; n != dirs {
			t.Errorf("%d requests for %d directories", n, dirs)
		}

		a.Abort()
		time.Sleep(2 * timing.SessionTimeout)
		if !b.stat(at(fmt.Sprint("dir", dirs-1))).Mode.IsDir() {
			t.Error("the last mkdir was acknowledged before its commit")
		}
	})
}

// Two ranks create one directory, and the mount that holds its parent is cut off. Nothing counts as lost.
func TestOvertakenMkdirFailsLikeAnyOther(t *testing.T) {
	withHeldRootOnTwoHosts(t, func(t *testing.T, c *simulate.Cluster, a, b *mount) {
		mkdir := func(m *mount) error { return m.mutate(&command.Mkdir{At: at("out"), Mode: 0o755}) }
		c.Net.Isolate(a.name)
		late := make(chan error, 1)
		go func() { late <- mkdir(a) }()
		synctest.Wait()
		must(t, mkdir(b))
		c.Net.Heal()

		if err := <-late; !errors.Is(err, syscall.EEXIST) {
			t.Errorf("the late mkdir = %v, want EEXIST", err)
		}
		if ours, theirs := a.stat(at("out")).Ino, b.stat(at("out")).Ino; ours != theirs {
			t.Errorf("the mounts see the inodes %d and %d", ours, theirs)
		}
		must(t, a.FlushOps(t.Context(), 0))
	})
}

// Like a linker, the program writes in any order and reads back. Flushes move the border of the stored data.
func TestReadsOfBufferedWritesMatchModel(t *testing.T) {
	withHeldRoot(t, func(t *testing.T, _ *simulate.Cluster, a, _ *mount) {
		const fileBytes, maxCallBytes = 100 << 10, 20 << 10
		r := rand.New(rand.NewPCG(tier.Seed(t), 0))
		noise := makeNoise(fileBytes)
		for file := range 30 {
			h, _ := a.CreateAsync(t.Context(), asRoot, at(fmt.Sprint("out", file)), os.O_RDWR, 0o644, 0)
			if h == nil {
				t.Fatal("the create was not queued")
			}
			var model []byte
			for step := range 20 {
				data := noise[r.IntN(fileBytes-maxCallBytes):][:1+r.IntN(maxCallBytes)]
				off := r.IntN(fileBytes)
				write(t, h, data, int64(off))
				model = append(model, make([]byte, max(off+len(data)-len(model), 0))...)
				copy(model[off:], data)
				if r.IntN(10) == 0 {
					must(t, h.Flush(t.Context()))
				}

				got := bytes.Repeat([]byte{0xff}, 1+r.IntN(maxCallBytes))
				off = r.IntN(len(model))
				want := model[off:min(off+len(got), len(model))]
				n, err := h.ReadAt(t.Context(), got, int64(off))
				if err != nil && err != io.EOF || !bytes.Equal(got[:n], want) {
					t.Fatalf("file %d, step %d: wrong data in %d bytes at %d: %v", file, step, n, off, err)
				}
			}
			must(t, errors.Join(h.Flush(t.Context()), h.Close()))
		}
	})
}

// The buffer serves a read only while no other mount can have written to the file.
func TestReadOfBufferedWritesAfterRevocation(t *testing.T) {
	withHeldRoot(t, func(t *testing.T, c *simulate.Cluster, a, b *mount) {
		h, _ := a.CreateAsync(t.Context(), asRoot, at("file"), os.O_RDWR, 0o644, 0)
		must(t, a.FlushOps(t.Context(), 0))
		write(t, h, []byte("old"), 0)
		got := make([]byte, 3)
		if _, err := h.ReadAt(t.Context(), got, 0); err != nil || string(got) != "old" || !h.NeedsFlush() {
			t.Errorf("read %q, %v; still buffered: %t", got, err, h.NeedsFlush())
		}

		c.Net.Isolate(a.name)
		theirs := create(t, b.Volume, "file")
		write(t, theirs, []byte("new"), 0)
		must(t, errors.Join(theirs.Flush(t.Context()), theirs.Close()))
		c.Net.Heal()
		if _, err := h.ReadAt(t.Context(), got, 0); err == nil && string(got) != "new" {
			t.Errorf("read %q after another mount's write", got)
		}
	})
}

// The leader must learn of the files that a mount has opened from its cache, before another mount can remove them.
func TestRevocationsShareReportOfOpens(t *testing.T) {
	const files = 50
	withTwoMounts(t, files, func(t *testing.T, _ *simulate.Cluster, a, b *mount) {
		time.Sleep(10 * time.Second)
		b.readAll(files)
		var handles []*volume.Handle
		for i := range files {
			h := b.OpenCached(t.Context(), root, b.stat(at(fmt.Sprint(i))).Ino, os.O_RDONLY)
			if h == nil {
				t.Fatal("the open needs the leader")
			}
			handles = append(handles, h)
		}

		before := b.countRPCs("meta.stream")
		var removals sync.WaitGroup
		for i := range files {
			removals.Go(func() {
				if _, err := a.Mutate(t.Context(), root, &command.Unlink{At: at(fmt.Sprint(i))}); err != nil {
					t.Error(err)
				}
			})
		}
		removals.Wait()
		if n := b.countRPCs("meta.stream") - before; n > files/5 {
			t.Errorf("%d requests for %d open files", n, files)
		}

		time.Sleep(time.Minute) // for the garbage collector
		for _, h := range handles {
			if data, err := h.ReadAll(t.Context()); err != nil || len(data) != 1 {
				t.Errorf("a removed file has %d bytes, %v", len(data), err)
			}
		}
	})
}

// The mount is cut off until its call has been interrupted, or its session has expired. Either way the program knows.
func TestFailedMkdirIsNoLoss(t *testing.T) {
	for _, outage := range []time.Duration{0, 2 * timing.SessionTimeout} {
		withHeldRootOnTwoHosts(t, func(t *testing.T, c *simulate.Cluster, a, b *mount) {
			mkdir := &command.Mkdir{At: at("out"), Mode: 0o755}
			c.Net.Isolate(a.name)
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if _, err := a.MutateAsync(ctx, asRoot, mkdir); err == nil {
				t.Fatal("the mkdir was acknowledged")
			}
			must(t, b.mutate(mkdir))
			time.Sleep(outage)
			c.Net.Heal()
			time.Sleep(timing.SessionTimeout)

			if err := a.FlushOps(t.Context(), 0); err != nil {
				t.Errorf("after an outage of %v, the commit of the queue = %v", outage, err)
			}
		})
	}
}
