package extent

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/vfs"
)

const (
	fileSectors   = 1 << 18               // sectors in a full-size data file (1 GiB)
	windowSectors = 4 << 20 / sectorBytes // largest free window sought for a growing chunk
	smallSectors  = 16                    // chunks that start smaller are packed together
	growSectors   = 64 << 20 / sectorBytes
	noSector      = ^uint64(0)
)

// span is a contiguous range of disk sectors.
type span struct {
	disk  uint64
	count int
}

// dataFile is an open data-* file and its allocation state.
type dataFile struct {
	vfs.File
	buffered   vfs.File    // second handle without O_DIRECT, or nil
	fd         int         // -1 if not backed by an OS file
	dirty      atomic.Bool // written to since its last flush
	used       bitmap
	size       int // sectors
	maxFreeRun int // upper bound on the longest free run
}

// allocator tracks the free sectors of the data files, and grows and shrinks those files.
type allocator struct {
	fsys  vfs.FS
	dir   string
	limit int64 // maximum total size of the data files, in sectors

	growing sync.Mutex // serializes resizing; acquired before mu
	files   atomic.Pointer[[]*dataFile]

	mu          sync.Mutex
	size        int64  // sectors in all files
	free        int64  // unallocated sectors
	cursor      uint64 // start of the next search for a window
	smallCursor uint64 // preferred address for the next small write
}

func newAllocator(fsys vfs.FS, dir string, limit int64) *allocator {
	a := &allocator{fsys: fsys, dir: dir, limit: limit, smallCursor: noSector}
	a.files.Store(&[]*dataFile{})
	return a
}

func dataName(i int) string { return fmt.Sprintf("data-%05d", i) }

// file returns the data file that holds a sector.
func (a *allocator) file(disk uint64) *dataFile { return (*a.files.Load())[disk/fileSectors] }

// openNextFile opens the next data file and marks all its sectors free.
func (a *allocator) openNextFile(flag int) error {
	files := *a.files.Load()
	name := filepath.Join(a.dir, dataName(len(files)))
	f, err := a.fsys.OpenFile(name, os.O_RDWR|flag|unix.O_DIRECT, 0o600)
	if errors.Is(err, syscall.EINVAL) { // the file system has no direct I/O
		f, err = a.fsys.OpenFile(name, os.O_RDWR|flag, 0o600)
	}
	if err != nil {
		return err
	}
	size, err := f.Size()
	if err != nil {
		return errors.Join(err, f.Close())
	}
	d := &dataFile{File: f, fd: -1}
	if k, ok := f.(vfs.Descriptor); ok {
		d.fd = int(k.Fd())
	}
	if d.buffered, err = openBuffered(a.fsys, name); err != nil {
		return errors.Join(err, f.Close())
	}
	d.used.set(0, fileSectors, true)
	d.dirty.Store(true) // a previous process may have left unflushed writes
	files = append(files[:len(files):len(files)], d)
	a.files.Store(&files)
	a.extend(d, int(min(size/sectorBytes, fileSectors)))
	return nil
}

// extend records that d has grown to size sectors and marks the new ones free.
func (a *allocator) extend(d *dataFile, size int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	d.used.set(d.size, size, false)
	a.free += int64(size - d.size)
	a.size += int64(size - d.size)
	d.size, d.maxFreeRun = size, fileSectors
}

func (a *allocator) totalSectors() int64 {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.size
}

// grow extends a data file or creates one. It does nothing if the total size no longer equals seen,
// which means that another caller has resized the files. It returns ENOSPC at the size limit, or if
// the file system would have no space left for the journal and checkpoints.
func (a *allocator) grow(seen int64) error {
	a.growing.Lock()
	defer a.growing.Unlock()
	size := a.totalSectors()
	if size != seen {
		return nil
	}
	spare, err := a.spareSectors()
	if err != nil {
		return err
	}
	step := min(max(size/2, growSectors), a.limit-size, spare)
	if step <= 0 {
		return syscall.ENOSPC
	}
	d, err := a.growableFile()
	if err != nil {
		return err
	}
	end := int(min(int64(d.size)+step, fileSectors))
	if err := fallocate(d, int64(d.size)*sectorBytes, int64(end)*sectorBytes); err != nil {
		return err
	}
	d.dirty.Store(true)
	a.extend(d, end)
	return nil
}

// spareSectors returns the file system's free space in sectors, less a reserve for the index.
func (a *allocator) spareSectors() (int64, error) {
	free, total, err := a.fsys.Free(a.dir)
	return countSpareSectors(free, total), err
}

func countSpareSectors(free, total int64) int64 { return (free - min(total/16, 256<<20)) / sectorBytes }

// growableFile returns the first data file below full size, creating one if necessary. growing must
// be held.
func (a *allocator) growableFile() (*dataFile, error) {
	for _, d := range *a.files.Load() {
		if d.size < fileSectors {
			return d, nil
		}
	}
	if err := errors.Join(a.openNextFile(os.O_CREATE), a.fsys.SyncDir(a.dir)); err != nil {
		return nil, err
	}
	files := *a.files.Load()
	return files[len(files)-1], nil
}

// shrink truncates the last data file to return space to the file system when most sectors are
// free.
func (a *allocator) shrink() error {
	a.growing.Lock()
	defer a.growing.Unlock()
	d, size := a.detachFreeTail()
	if d == nil {
		return nil
	}
	return d.Truncate(int64(size) * sectorBytes)
}

// detachFreeTail withdraws the free tail of the last data file from allocation. It returns the file
// and its new size in sectors, or nil if there is too little to release.
func (a *allocator) detachFreeTail() (*dataFile, int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	files := *a.files.Load()
	for i, d := range slices.Backward(files) {
		if d.size == 0 {
			continue
		}
		keep := 2*(a.size-a.free) + 2*growSectors - int64(i)*fileSectors
		size := max(d.used.freeRunStart(d.size), int(min(max(keep, 0), fileSectors)))
		if d.size-size < growSectors {
			return nil, 0
		}
		d.used.set(size, d.size, true)
		a.free -= int64(d.size - size)
		a.size -= int64(d.size - size)
		d.size = size
		return d, size
	}
	return nil, 0
}

// fallocate allocates the bytes [off, end) of f. It writes zeros if the file system does not
// support preallocation.
func fallocate(f vfs.File, off, end int64) error {
	err := f.Allocate(off, end-off)
	if !errors.Is(err, syscall.EOPNOTSUPP) {
		return err
	}
	zeros := bufpool.Get(1 << 20)
	defer zeros.Release()
	clear(zeros.B)
	for off < end {
		n, err := f.WriteAt(zeros.B[:min(int64(len(zeros.B)), end-off)], off)
		if err != nil {
			return err
		}
		off += int64(n)
	}
	return nil
}

// allocRequest describes the sectors that a write needs.
type allocRequest struct {
	count    int
	near     uint64 // address that would keep the chunk contiguous, or noSector
	lead     int    // sectors to leave free in front, for earlier parts of the chunk
	window   int    // size of the free window to seek for growth; 0 packs it with small chunks
	keepFree int64  // sectors that must stay free while the files are below their size limit
}

// allocate allocates sectors, or returns nil. Unless scattered is set, sectors that do not fit at a
// preferred address must be contiguous, and small gaps are used only if half of all sectors are
// free. Failing instead makes the caller grow the files.
func (a *allocator) allocate(req allocRequest, scattered bool) (got []span) {
	a.mu.Lock()
	defer a.mu.Unlock()
	keepFree := req.keepFree
	if a.size >= a.limit {
		keepFree = 0 // the capacity limit already guarantees the reserve
	}
	if a.free-int64(req.count) < keepFree {
		return nil
	}
	n, window := req.count, req.window
	goals := [2]uint64{req.near, noSector}
	if window == 0 {
		goals[1], window = a.smallCursor, windowSectors
	}
	for _, at := range goals {
		if k := a.freeAt(at, n); k > 0 {
			got = a.markUsed(got, at, k)
			n -= k
		}
	}
	if n > 0 {
		got, n = a.allocateNextFit(got, n, max(window, req.lead+n), req.lead)
	}
	if n > 0 && (scattered || a.free > a.size/2) {
		got, n = a.allocateNextFit(got, n, n, 0)
	}
	for minRun := n / 4; n > 0 && scattered; minRun /= 4 {
		got, n = a.allocateNextFit(got, n, max(minRun, 1), 0)
	}
	if n > 0 {
		a.markFree(got)
		return nil
	}
	if req.window == 0 {
		last := got[len(got)-1]
		a.smallCursor = last.disk + uint64(last.count)
	}
	return got
}

// freeAt returns the length of the free run at disk, up to n. mu must be held.
func (a *allocator) freeAt(disk uint64, n int) int {
	files := *a.files.Load()
	if disk/fileSectors >= uint64(len(files)) {
		return 0
	}
	i := int(disk % fileSectors)
	return files[disk/fileSectors].used.next(i, min(i+n, fileSectors), true) - i
}

// markUsed allocates n free sectors at disk and appends them to got. mu must be held.
func (a *allocator) markUsed(got []span, disk uint64, n int) []span {
	i := int(disk % fileSectors)
	a.file(disk).used.set(i, i+n, true)
	a.free -= int64(n)
	return append(got, span{disk, n})
}

// allocateNextFit allocates n sectors from free runs of at least minRun sectors, skipping the first
// lead sectors of each. It returns the spans and the number of sectors still needed. mu must be
// held.
//
// The search starts at the cursor and wraps around once. The cursor is reset once it is past about
// twice the used space, because previously written sectors are faster to write than merely
// preallocated ones.
func (a *allocator) allocateNextFit(got []span, n, minRun, lead int) ([]span, int) {
	files := *a.files.Load()
	start := a.cursor
	if start > uint64(2*(a.size-a.free)+growSectors) {
		start = 0
	}
	for k := 0; k <= len(files) && len(files) > 0; k++ {
		f := (int(start/fileSectors) + k) % len(files)
		d, i, longest := files[f], 0, 0
		if k == 0 {
			i = int(start % fileSectors)
		}
		whole := i == 0
		for d.maxFreeRun >= minRun && i < d.size {
			i = d.used.next(i, d.size, false)
			end := d.used.next(i, d.size, true)
			longest = max(longest, end-i)
			if end-i >= minRun {
				take := min(end-i-lead, n)
				disk := uint64(f)*fileSectors + uint64(i)
				got = a.markUsed(got, disk+uint64(lead), take)
				a.cursor = disk + uint64(max(minRun, take))
				if n -= take; n == 0 {
					return got, 0
				}
			}
			i = end
		}
		if whole && d.maxFreeRun >= minRun {
			d.maxFreeRun = longest
		}
	}
	return got, n
}

// release makes spans available for allocation.
func (a *allocator) release(spans []span) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.markFree(spans)
}

func (a *allocator) markFree(spans []span) {
	for _, p := range spans {
		d, i := a.file(p.disk), int(p.disk%fileSectors)
		d.used.set(i, i+p.count, false)
		d.maxFreeRun = max(d.maxFreeRun, d.used.next(i, d.size, true)-d.used.freeRunStart(i))
		a.free += int64(p.count)
	}
}

// contains reports whether r is within the data files.
func (a *allocator) contains(r run) bool {
	files := *a.files.Load()
	i := r.disk / fileSectors
	return i < uint64(len(files)) && int(r.disk%fileSectors)+int(r.count) <= files[i].size
}

// reserve marks an existing run as allocated during recovery. It fails if the run is outside the
// data files or already allocated.
func (a *allocator) reserve(r run) error {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.freeAt(r.disk, int(r.count)) != int(r.count) {
		return fmt.Errorf("%w: sectors %d to %d of %s are missing or belong to two chunks", ErrCorruptStore,
			r.disk%fileSectors, r.disk%fileSectors+uint64(r.count), dataName(int(r.disk/fileSectors)))
	}
	a.markUsed(nil, r.disk, int(r.count))
	return nil
}

func (a *allocator) close() (err error) {
	for _, d := range *a.files.Load() {
		if err = errors.Join(err, d.Close()); d.buffered != nil {
			err = errors.Join(err, d.buffered.Close())
		}
	}
	return err
}
