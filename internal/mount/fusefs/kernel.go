package fusefs

import (
	"os"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/base/failpoint"
)

// These imitate kernels that tests cannot boot.
var (
	failOldFlags   = failpoint.New("mount.init.old-flags")   // only the INIT flags of Linux 4.18
	failLargePages = failpoint.New("mount.init.large-pages") // 16 pages per request, as with pages of 64 KiB
)

const (
	// maxRequestBytes is the size of a read or write that the mount asks for.
	maxRequestBytes = 1 << 20
	// defaultRequestPages is the kernel's limit without CAP_MAX_PAGES.
	defaultRequestPages = 32
)

// chooseLimits returns the INIT flags that the mount declines, and the largest write that it accepts.
func chooseLimits() (declined uint64, maxWrite int64) {
	if failOldFlags.Pass() != nil {
		declined = ^uint64(fuse.CAP_MAX_PAGES - 1)
	}
	if failLargePages.Pass() != nil {
		return declined, 16 * pageSize
	}
	return declined, maxRequestBytes
}

// kernel describes the other end of the FUSE connection. It depends on INIT flags and never on a version,
// because distributions backport features.
type kernel struct {
	// mapsUncached means that an uncached descriptor can be mapped shared, and that the kernel keeps its reads and
	// writes coherent with the mapping. Upstream, that came with Linux 6.6.
	mapsUncached bool
	// requestPages is where a write is split. Each buffer of a writev(2) takes at least one page.
	requestPages int64
	pageBytes    int64
}

func newKernel(flags uint64, maxWrite, pageBytes int64) kernel {
	k := kernel{flags&fuse.CAP_DIRECT_IO_ALLOW_MMAP != 0, (maxWrite + pageBytes - 1) / pageBytes, pageBytes}
	if flags&fuse.CAP_MAX_PAGES == 0 {
		k.requestPages = min(k.requestPages, defaultRequestPages)
	}
	return k
}

// minSplitBytes returns a lower bound of the requests into which a write of a few buffers is split, except for the
// last. It allows for partial pages.
func (k kernel) minSplitBytes() int64 { return (k.requestPages - 4) * k.pageBytes }

// minAsyncPartBytes is like minSplitBytes for an asynchronous write, whose buffers have at least one sector.
func (k kernel) minAsyncPartBytes() int64 { return k.requestPages * 512 }

// mayCache decides whether a descriptor with the given open flags uses the page cache. isSafe reports whether the
// file has no writer and the mount could order this reader with a later one.
func (k kernel) mayCache(mode Cache, flags int, isSafe func() bool) bool {
	access := flags & syscall.O_ACCMODE
	switch {
	case mode == Direct, flags&syscall.O_DIRECT != 0:
		return false
	case flags&os.O_APPEND != 0: // a cached write is split at page boundaries, which would tear records
		return false
	case !k.mapsUncached: // otherwise mmap would fail with ENODEV
		return access == os.O_RDONLY || access == os.O_RDWR
	}
	// A cached write keeps a page locked until the response, so the mount could not evict its padding before the
	// size grows.
	return access == os.O_RDONLY && (mode == Kernel || isSafe())
}
