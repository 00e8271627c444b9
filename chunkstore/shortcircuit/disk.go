package shortcircuit

import (
	"context"
	"errors"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/failpoint"
)

// diskTimeout is how long an interruptible read waits for the disk. The RPC that follows makes the node check it.
const diskTimeout = 5 * time.Second

var beforeDiskRead = failpoint.New("disk.shortcircuit.before-read")

// Mode selects how data is read from the disk.
type Mode struct {
	// Once says that the data is not expected to be read again, so large runs bypass the page cache.
	Once bool
	// Interruptible keeps a hung disk from blocking the caller. It costs a copy of uncached data, which
	// is worthwhile if there is another replica.
	Interruptible bool
	// TimeDisk, if set, is called before each wait for the disk, and its result afterwards.
	TimeDisk func() (end func())
}

// diskRead is a read of n bytes at off of a data file.
type diskRead struct {
	fd     int
	off, n int64
	total  int64 // bytes from off that the caller is going to read
	direct bool  // fd has O_DIRECT

	timeDisk func() (end func()) // see Mode
}

// beginWait precedes a read that the page cache has not served.
func (r diskRead) beginWait() (end func()) {
	if r.timeDisk == nil || r.isInMemory() {
		return func() {}
	}
	return r.timeDisk()
}

// isInMemory reports whether the file has no disk, as on tmpfs. Only such a file supports seals.
func (r diskRead) isInMemory() bool {
	_, err := unix.FcntlInt(uintptr(r.fd), unix.F_GET_SEALS, 0)
	return err == nil
}

func (r diskRead) run(list [][]byte) error {
	if err := beforeDiskRead.Pass(); err != nil {
		return err
	}
	if r.direct {
		defer r.beginWait()()
		return readFull(r.fd, list, r.off, r.n)
	}
	return r.readBuffered(list)
}

// runInterruptible is like run, but returns when ctx is done or after diskTimeout. A system call cannot be
// canceled, so one that may wait for the disk gets its own goroutine, buffer and descriptor.
func (r diskRead) runInterruptible(ctx context.Context, list [][]byte) error {
	// Cached data needs no goroutine. The attempt is skipped for a large range that is known to be uncached,
	// because it would start loading small pages where readBuffered wants huge ones.
	if !r.direct && (r.total < minHugeBytes || !isUncached(r.fd, r.off, r.n)) {
		if got, err := unix.Preadv2(r.fd, list, r.off, unix.RWF_NOWAIT); err == nil && int64(got) == r.n {
			return nil
		}
	}

	if r.isInMemory() { // it cannot hang
		return r.run(list)
	}
	return r.runDetached(ctx, list)
}

func (r diskRead) runDetached(ctx context.Context, list [][]byte) error {
	// The read may complete long after we have given up, when the caller's memory holds something else. It gets a
	// buffer with one reference for each side, and a channel that accepts the result without a receiver.
	buf := bufpool.Get(int(r.n))
	done := make(chan error, 1)
	defer buf.Release()
	buf.Retain()
	err := detach(r.fd, func(fd int) {
		defer buf.Release()
		r.fd = fd
		done <- r.run([][]byte{buf.B})
	})
	if err != nil {
		// The goroutine has not started, so its reference is ours to release.
		buf.Release()
		return err
	}
	select {
	case err = <-done:
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(diskTimeout):
		return errors.New("disk read timed out")
	}
	if err != nil {
		return err
	}
	data := buf.B
	for _, part := range list {
		data = data[copy(part, data):]
	}
	return nil
}

// detach calls fn in a new goroutine with a duplicate of fd, so that it may outlast the client.
func detach(fd int, fn func(fd int)) error {
	own, err := unix.FcntlInt(uintptr(fd), unix.F_DUPFD_CLOEXEC, 0)
	if err != nil {
		return err
	}
	go func() {
		fn(own)
		_ = unix.Close(own) // read-only
	}()
	return nil
}

// startReadahead loads n bytes at off into the page cache, at best effort. That blocks if the disk's queue is full.
func startReadahead(fd int, off, n int64, mode Mode) {
	advise := func(fd int) { _ = unix.Fadvise(fd, off, n, unix.FADV_WILLNEED) }
	if mode.Interruptible {
		_ = detach(fd, advise)
	} else {
		advise(fd)
	}
}

// readBuffered reads into list through the page cache. On a miss it starts readahead for r.total bytes.
func (r diskRead) readBuffered(list [][]byte) error {
	// This must precede any read, which would populate the range with small pages.
	if r.total >= minHugeBytes && isUncached(r.fd, r.off, r.n) {
		endWait := r.beginWait()
		err := populateHuge(r.fd, r.off, r.total)
		endWait()
		if err == nil {
			return readFull(r.fd, list, r.off, r.n)
		}
	}
	got, err := unix.Preadv2(r.fd, list, r.off, unix.RWF_NOWAIT)
	if int64(got) == r.n && err == nil {
		return nil
	}

	defer r.beginWait()()
	if r.total < minHugeBytes || errors.Is(err, unix.EOPNOTSUPP) || populateHuge(r.fd, r.off, r.total) != nil {
		_ = unix.Fadvise(r.fd, r.off, r.total, unix.FADV_WILLNEED) // best effort
	}
	return readFull(r.fd, list, r.off, r.n)
}

func readFull(fd int, list [][]byte, off, n int64) error {
	got, err := unix.Preadv(fd, list, off)
	if err == nil && int64(got) < n {
		err = errCorrupt
	}
	return err
}

// isUncached reports whether part of a range is known to be missing from the page cache. It always
// returns false before Linux 6.5, which added cachestat.
func isUncached(fd int, off, n int64) bool {
	var stat unix.Cachestat_t
	err := unix.Cachestat(uint(fd), &unix.CachestatRange{Off: uint64(off), Len: uint64(n)}, &stat, 0)
	return err == nil && int64(stat.Cache)*int64(os.Getpagesize()) < n
}

// minHugeBytes is the smallest read that justifies loading the surrounding 2 MiB huge page.
const minHugeBytes = 1 << 20

// populateHuge loads a range into the page cache, using huge pages if the file system supports
// them. They are faster to copy from than the small pages that fadvise produces.
func populateHuge(fd int, off, n int64) error {
	m, err := unix.Mmap(fd, off, int(n), unix.PROT_READ, unix.MAP_SHARED)
	if err != nil {
		return err
	}
	if err = unix.Madvise(m, unix.MADV_HUGEPAGE); err == nil {
		err = unix.Madvise(m, unix.MADV_POPULATE_READ)
	}
	return errors.Join(err, unix.Munmap(m))
}
