package kcache

import (
	"os"
	"syscall"

	"github.com/hanwen/go-fuse/v2/fuse"
)

// Mode selects whether file data goes through the kernel's page cache.
type Mode string

// Cache modes.
const (
	Auto   Mode = "auto"   // cache read-only opens of files without a writer; see mayCache for older kernels
	Direct Mode = "direct" // the strict mode: reads and writes never use the page cache
	Always Mode = "kernel" // cache all read-only opens
)

// defaultRequestPages is the kernel's limit without CAP_MAX_PAGES.
const defaultRequestPages = 32

// Kernel describes what the kernel can do. It depends on INIT flags and never on a version, because
// distributions backport features.
type Kernel struct {
	// mapsUncached means that an uncached descriptor can be mapped shared, and that the kernel keeps its reads and
	// writes coherent with the mapping. Upstream, that came with Linux 6.6.
	mapsUncached bool
	// discardsResponses means that an invalidation also covers the attributes in flight. That came with Linux 5.8,
	// without a flag of its own.
	discardsResponses bool
	// requestPages is where a write is split. Each buffer of a writev(2) takes at least one page.
	requestPages int64
	pageBytes    int64
}

// NewKernel interprets the INIT flags that both ends support. maxWrite is in bytes.
func NewKernel(flags uint64, maxWrite, pageBytes int64) Kernel {
	k := Kernel{
		mapsUncached:      flags&fuse.CAP_DIRECT_IO_ALLOW_MMAP != 0,
		discardsResponses: flags&fuse.CAP_HANDLE_KILLPRIV_V2 != 0, // a flag of a later release stands in
		requestPages:      (maxWrite + pageBytes - 1) / pageBytes,
		pageBytes:         pageBytes,
	}
	if flags&fuse.CAP_MAX_PAGES == 0 {
		k.requestPages = min(k.requestPages, defaultRequestPages)
	}
	return k
}

// MinSplitBytes returns a lower bound of the size of the requests into which the kernel splits a large write,
// except for the last. A request is limited in pages, and a buffer may fill its first and last page only in part.
// The margin of four pages thus covers a write of a few buffers.
func (k Kernel) MinSplitBytes() int64 { return (k.requestPages - 4) * k.pageBytes }

// MinAsyncPartBytes is like MinSplitBytes for an asynchronous write, whose buffers have at least one sector.
func (k Kernel) MinAsyncPartBytes() int64 { return k.requestPages * 512 }

// mayCache decides whether a descriptor with the given open flags uses the page cache. hasWriter means that a
// client may have the file open for writing.
func (k Kernel) mayCache(mode Mode, flags int, hasWriter bool) bool {
	access := flags & syscall.O_ACCMODE
	switch {
	case mode == Direct, flags&syscall.O_DIRECT != 0:
		return false
	case flags&os.O_APPEND != 0: // a cached write is split at page boundaries, which would tear records
		return false
	// This kernel fails a shared mmap of an uncached descriptor with ENODEV, so all that can be mapped are cached.
	case !k.mapsUncached:
		return access == os.O_RDONLY || access == os.O_RDWR
	}
	// A cached write keeps a page locked until the response, so the mount could not evict its padding before the
	// size grows.
	return access == os.O_RDONLY && (mode == Always || !hasWriter)
}
