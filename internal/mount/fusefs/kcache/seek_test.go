package kcache

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"os"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"go.uber.org/zap"
	"pgregory.net/rapid"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// kernelKind says what an invalidation does to the attributes in flight, and what the INIT flags suggest.
type kernelKind struct {
	name     string
	discards bool
	flags    uint64
}

var kernelKinds = []kernelKind{
	{name: "Linux 4.18", discards: false, flags: 0},
	{name: "Linux 5.10", discards: true, flags: 0},
	{name: "Linux 6.1", discards: true, flags: math.MaxUint64},
}

// callDelays are the consecutive delays of one getattr.
type callDelays struct {
	Pause  time.Duration // before the call
	Fetch  time.Duration // from the moment at which the cluster reads the size until the mount has it
	WakeUp time.Duration // from the response until the thread applies it
}

// resizedFile is a file that another host resizes, together with the kernel's attributes of it. It follows
// fuse_do_getattr, fuse_change_attributes, fuse_reverse_inval_inode and fuse_notify_store.
type resizedFile struct {
	inode *Inode
	kind  kernelKind

	mu          sync.Mutex // guards the fields below
	size        int64      // in the cluster
	dataVersion uint64
	isRecalled  bool // a resize has begun, so attributes get no lease

	kernelSize  int64     // i_size
	attrVersion int       // attr_version
	validUntil  time.Time // of the kernel's attributes
	trace       []string
}

func newResizedFile(kind kernelKind) *resizedFile {
	conn := NewConn(zap.NewNop())
	f := &resizedFile{inode: conn.NewInode(2), kind: kind}
	conn.Notifier = f
	conn.Kernel = NewKernel(kind.flags, 1<<20, PageSize)
	return f
}

// step runs do with the lock held, and adds its description to the trace.
func (f *resizedFile) step(do func() string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	what := do()
	f.trace = append(f.trace, fmt.Sprintf("%s: %s; i_size is %d", time.Now().Format("05.000"), what, f.kernelSize))
}

func (f *resizedFile) InodeNotify(_ uint64, off, _ int64) fuse.Status {
	f.step(func() string {
		f.validUntil = time.Time{}
		if f.kind.discards {
			f.attrVersion++
		}
		return fmt.Sprintf("invalidation at %d", off)
	})
	return fuse.OK
}

func (f *resizedFile) InodeNotifyStoreCache(_ uint64, off int64, data []byte) fuse.Status {
	f.step(func() string {
		if end := off + int64(len(data)); end > f.kernelSize {
			f.kernelSize = end
			f.attrVersion++
		}
		return "store"
	})
	return fuse.OK
}

func (f *resizedFile) EntryNotify(uint64, string) fuse.Status { return fuse.OK }

// heldFile is a descriptor of a resizedFile.
type heldFile struct{ file *resizedFile }

func (*heldFile) Flags() int         { return os.O_RDONLY }
func (*heldFile) IsSoleWriter() bool { return false }

func (h *heldFile) Peek(_ context.Context, p []byte, off int64) (int, error) {
	if a, _ := h.file.fetch(); off >= a.Size {
		return 0, io.EOF
	}
	return len(p), nil
}

// versionLease lasts until the next resize begins.
type versionLease struct {
	file        *resizedFile
	dataVersion uint64
}

func (versionLease) DentryTTL() time.Duration { return 0 }

func (l versionLease) AttrTTL() time.Duration {
	l.file.mu.Lock()
	defer l.file.mu.Unlock()
	if l.file.isRecalled || l.file.dataVersion != l.dataVersion {
		return 0
	}
	return time.Second
}

func (f *resizedFile) fetch() (*posix.Attr, Lease) {
	f.mu.Lock()
	defer f.mu.Unlock()
	a := &posix.Attr{Ino: 2, Mode: syscall.S_IFREG, Size: f.size, DataVersion: f.dataVersion}
	return a, versionLease{f, f.dataVersion}
}

// resize changes the size as another host does.
func (f *resizedFile) resize(size int64) {
	f.step(func() string {
		f.isRecalled = true
		return "recall"
	})
	f.inode.Invalidate()
	f.step(func() string {
		f.size = size
		f.dataVersion++
		f.isRecalled = false
		return fmt.Sprintf("resize to %d", size)
	})
}

// answer returns the mount's response to a getattr. Each fetch of the attributes takes the given time.
func (f *resizedFile) answer(
	t *testing.T, r Request, reading bool, fetchTime time.Duration,
) (_ *posix.Attr, timeout time.Duration) {
	a, lease := f.fetch()
	time.Sleep(fetchTime)
	timeout = f.inode.Lend(r, a, lease, 0)
	if f.inode.Admit(r, a, reading) {
		return a, timeout
	}
	err := f.inode.Revalidate(t.Context(), r, a, reading)
	if errors.Is(err, ErrOutdated) {
		return f.answer(t, r.Refetch(), reading, fetchTime)
	}
	if err != nil {
		t.Error(err)
	}
	return a, 0
}

// getattr refreshes the kernel's attributes if they have expired, and returns i_size afterwards.
func (f *resizedFile) getattr(t *testing.T, tid uint32, reading bool, delays callDelays) (kernelSize int64) {
	// The microseconds break most ties, whose order would depend on the scheduler.
	time.Sleep(delays.Pause + time.Duration(tid)*time.Microsecond)

	var sampled int
	var isCached bool
	f.step(func() string {
		sampled = f.attrVersion
		isCached = time.Now().Before(f.validUntil)
		kernelSize = f.kernelSize
		return fmt.Sprintf("thread %d calls (reading: %t, cached: %t)", tid, reading, isCached)
	})
	if isCached {
		return kernelSize
	}

	a, timeout := f.answer(t, f.inode.conn.Begin(tid), reading, delays.Fetch)
	time.Sleep(delays.WakeUp)
	f.step(func() string {
		isApplied := sampled == f.attrVersion
		if isApplied {
			f.kernelSize = a.Size
			f.attrVersion++
			f.validUntil = time.Now().Add(timeout)
		}
		kernelSize = f.kernelSize
		return fmt.Sprintf("thread %d gets size %d (applied: %t)", tid, a.Size, isApplied)
	})
	return kernelSize
}

// open opens the file through the page cache, after the getattr of the permission check.
func (f *resizedFile) open(t *testing.T, tid uint32, delays callDelays) File {
	f.getattr(t, tid, false, delays)
	r := f.inode.conn.Begin(tid)
	a, _ := f.fetch()
	h := &heldFile{f}
	if err := f.inode.ConfirmSize(t.Context(), r, h, a.Size); err != nil {
		t.Error(err)
	}
	f.inode.Open(r, h, a, Always)
	return h
}

// seekCalls are the delays of an open and of the SEEK_END that follows it.
type seekCalls struct{ Open, Seek callDelays }

// seekRound is a resize by another host, after which each of several threads opens the file and seeks to its end.
type seekRound struct {
	Size    int64
	Seekers []seekCalls
}

// seek opens the file and seeks to its end. It returns the trace if that is not at want, and otherwise "".
func (f *resizedFile) seek(t *testing.T, tid uint32, calls seekCalls, want int64) (failure string) {
	h := f.open(t, tid, calls.Open)
	defer f.inode.Close(h)
	got := f.getattr(t, tid, true, calls.Seek)
	if got == want {
		return ""
	}

	f.mu.Lock()
	defer f.mu.Unlock()
	return fmt.Sprintf("%s\nSEEK_END is %d for thread %d, want %d", strings.Join(f.trace, "\n"), got, tid, want)
}

// runSeeks runs the rounds one after the other. Each list of stats runs in a thread of its own, across the rounds. It
// returns the trace of a seek that gives a wrong size, or "" if there is none.
func runSeeks(t *testing.T, kind kernelKind, rounds []seekRound, stats [][]callDelays) (failure string) {
	const firstSeeker, firstStatter = 1, 100
	synctest.Test(t, func(t *testing.T) {
		// One descriptor stays open, so that the pages are in use throughout.
		f := newResizedFile(kind)
		f.open(t, firstSeeker, callDelays{})

		var statters sync.WaitGroup
		defer statters.Wait()
		for i, calls := range stats {
			statters.Go(func() {
				for _, delays := range calls {
					f.getattr(t, firstStatter+uint32(i), false, delays)
				}
			})
		}

		for _, round := range rounds {
			f.resize(round.Size)
			failures := make([]string, len(round.Seekers))
			var seekers sync.WaitGroup
			for i, calls := range round.Seekers {
				seekers.Go(func() { failures[i] = f.seek(t, firstSeeker+uint32(i), calls, round.Size) })
			}
			seekers.Wait()
			failure = cmp.Or(failures...)
			if failure != "" {
				return
			}
		}
	})
	return failure
}

func drawMillis(t *rapid.T, below time.Duration, label string) time.Duration {
	return time.Duration(rapid.Int64Range(0, below.Milliseconds()-1).Draw(t, label)) * time.Millisecond
}

// An open and SEEK_END give the size that another host has set, as long as each thread applies its response within
// the grace. Other threads may call stat meanwhile, and their fetches may outlast several resizes.
func TestSeekAfterOpenSeesAnyResize(t *testing.T) {
	delays := rapid.Custom(func(t *rapid.T) callDelays {
		return callDelays{
			Pause:  drawMillis(t, grace, "pause"),
			Fetch:  drawMillis(t, 5*grace, "fetch"),
			WakeUp: drawMillis(t, grace, "wake up"),
		}
	})
	seeker := rapid.Custom(func(t *rapid.T) seekCalls {
		return seekCalls{Open: delays.Draw(t, "open"), Seek: delays.Draw(t, "seek")}
	})
	round := rapid.Custom(func(t *rapid.T) seekRound {
		return seekRound{
			Size:    rapid.Int64Range(1, 4).Draw(t, "size"),
			Seekers: rapid.SliceOfN(seeker, 1, 8).Draw(t, "seekers"),
		}
	})
	for _, kind := range kernelKinds {
		t.Run(kind.name, func(t *testing.T) {
			rapid.Check(t, func(rt *rapid.T) {
				rounds := rapid.SliceOfN(round, 2, 6).Draw(rt, "rounds")
				stats := rapid.SliceOfN(rapid.SliceOfN(delays, 4, 20), 0, 7).Draw(rt, "stats")
				if failure := runSeeks(t, kind, rounds, stats); failure != "" {
					rt.Fatal(failure)
				}
			})
		})
	}
}
