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
	fileSectors   = 1 << 18               // in a data file of full size, 1 GiB
	windowSectors = 4 << 20 / sectorBytes // most free room that is sought for a chunk to grow
	smallSectors  = 16                    // chunks that begin with fewer are packed together
	growSectors   = 64 << 20 / sectorBytes
	nowhere       = ^uint64(0)
)

// span is a run of sectors on the disk.
type span struct {
	disk  uint64
	count int
}

// dataFile is one file of sectors.
type dataFile struct {
	vfs.File
	cached vfs.File    // the same through the page cache, or nil
	fd     int         // -1 when the kernel does not know the file
	dirty  atomic.Bool // written to since its last flush
	taken  bitmap
	size   int // sectors
	most   int // no free run is longer
}

// space knows which sectors of the data files are free.
type space struct {
	fsys  vfs.FS
	dir   string
	limit int64 // sectors of all files together

	growing sync.Mutex // taken before mu
	files   atomic.Pointer[[]*dataFile]

	mu     sync.Mutex
	size   int64  // sectors in all files
	free   int64  // sectors that can be taken
	cursor uint64 // where the search for a window begins
	small  uint64 // where the next small write goes if that is free
}

func newSpace(fsys vfs.FS, dir string, limit int64) *space {
	s := &space{fsys: fsys, dir: dir, limit: limit, small: nowhere}
	s.files.Store(&[]*dataFile{})
	return s
}

func dataName(i int) string { return fmt.Sprintf("data-%05d", i) }

// file returns the data file that holds a sector.
func (s *space) file(disk uint64) *dataFile { return (*s.files.Load())[disk/fileSectors] }

// add opens the next data file; all its sectors are free.
func (s *space) add(flag int) error {
	files := *s.files.Load()
	name := filepath.Join(s.dir, dataName(len(files)))
	f, err := s.fsys.OpenFile(name, os.O_RDWR|flag|unix.O_DIRECT, 0o600)
	if errors.Is(err, syscall.EINVAL) { // the file system has no direct I/O
		f, err = s.fsys.OpenFile(name, os.O_RDWR|flag, 0o600)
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
	if d.cached, err = openCached(s.fsys, name); err != nil {
		return errors.Join(err, f.Close())
	}
	d.taken.set(0, fileSectors, true)
	d.dirty.Store(true) // by whoever had it open before
	files = append(files[:len(files):len(files)], d)
	s.files.Store(&files)
	s.extend(d, int(min(size/sectorBytes, fileSectors)))
	return nil
}

// extend frees the sectors by which d has grown.
func (s *space) extend(d *dataFile, size int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	d.taken.set(d.size, size, false)
	s.free += int64(size - d.size)
	s.size += int64(size - d.size)
	d.size, d.most = size, fileSectors
}

func (s *space) total() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.size
}

// grow lengthens the last data file or adds one, unless the files have grown since their size was seen. It returns ENOSPC at
// the limit, and when the file system would be left without room for the index.
func (s *space) grow(seen int64) error {
	s.growing.Lock()
	defer s.growing.Unlock()
	size := s.total()
	if size != seen {
		return nil
	}
	spare, err := s.spare()
	if err != nil {
		return err
	}
	step := min(max(size/2, growSectors), s.limit-size, spare)
	if step <= 0 {
		return syscall.ENOSPC
	}
	d, err := s.notFull()
	if err != nil {
		return err
	}
	end := int(min(int64(d.size)+step, fileSectors))
	if err := allocate(d, int64(d.size)*sectorBytes, int64(end)*sectorBytes); err != nil {
		return err
	}
	d.dirty.Store(true)
	s.extend(d, end)
	return nil
}

// spare returns how many sectors of the file system the data files may grow by.
func (s *space) spare() (int64, error) {
	free, total, err := s.fsys.Free(s.dir)
	return (free - min(total/16, 256<<20)) / sectorBytes, err
}

// notFull returns the first data file that can grow, a new one if need be. s.growing is held.
func (s *space) notFull() (*dataFile, error) {
	for _, d := range *s.files.Load() {
		if d.size < fileSectors {
			return d, nil
		}
	}
	if err := errors.Join(s.add(os.O_CREATE), s.fsys.SyncDir(s.dir)); err != nil {
		return nil, err
	}
	files := *s.files.Load()
	return files[len(files)-1], nil
}

// shrink gives the end of the last data file back to the file system when most sectors are free.
func (s *space) shrink() error {
	s.growing.Lock()
	defer s.growing.Unlock()
	d, size := s.cutLast()
	if d == nil {
		return nil
	}
	return d.Truncate(int64(size) * sectorBytes)
}

// cutLast takes the free end of the last data file out of use, and returns the file and its new size, or nil.
func (s *space) cutLast() (*dataFile, int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	files := *s.files.Load()
	for i, d := range slices.Backward(files) {
		if d.size == 0 {
			continue
		}
		keep := 2*(s.size-s.free) + 2*growSectors - int64(i)*fileSectors
		size := max(d.taken.before(d.size), int(min(max(keep, 0), fileSectors)))
		if d.size-size < growSectors {
			return nil, 0
		}
		d.taken.set(size, d.size, true)
		s.free -= int64(d.size - size)
		s.size -= int64(d.size - size)
		d.size = size
		return d, size
	}
	return nil, 0
}

// allocate gives a file room from off to end, by writing it where the file system has no other way.
func allocate(f vfs.File, off, end int64) error {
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

// want describes the sectors a write needs.
type want struct {
	count int
	near  uint64 // where they would continue their chunk on the disk, or nowhere
	lead  int    // how many sectors of the chunk may yet come before them
	room  int    // free sectors to begin a new place with, so that the chunk can grow there; 0 = pack it with other small ones
	leave int64  // free sectors that must be left over as long as the files are shorter than they may be
}

// take takes free sectors, or returns nil. With scattered false it takes them in one piece apart from what continues the chunk,
// and rather has the files grow than fill gaps, unless half of their sectors are free.
func (s *space) take(w want, scattered bool) (got []span) {
	s.mu.Lock()
	defer s.mu.Unlock()
	leave := w.leave
	if s.size >= s.limit {
		leave = 0 // chunks may have fewer sectors than the files
	}
	if s.free-int64(w.count) < leave {
		return nil
	}
	n, room := w.count, w.room
	goals := [2]uint64{w.near, nowhere}
	if room == 0 {
		goals[1], room = s.small, windowSectors
	}
	for _, at := range goals {
		if k := s.freeAt(at, n); k > 0 {
			got = s.claim(got, at, k)
			n -= k
		}
	}
	if n > 0 {
		got, n = s.sweep(got, n, max(room, w.lead+n), w.lead)
	}
	if n > 0 && (scattered || s.free > s.size/2) {
		got, n = s.sweep(got, n, n, 0)
	}
	for piece := n / 4; n > 0 && scattered; piece /= 4 {
		got, n = s.sweep(got, n, max(piece, 1), 0)
	}
	if n > 0 {
		s.unclaim(got)
		return nil
	}
	if w.room == 0 {
		last := got[len(got)-1]
		s.small = last.disk + uint64(last.count)
	}
	return got
}

// freeAt returns how many of the n sectors from disk on are free. s.mu is held.
func (s *space) freeAt(disk uint64, n int) int {
	files := *s.files.Load()
	if disk/fileSectors >= uint64(len(files)) {
		return 0
	}
	i := int(disk % fileSectors)
	return files[disk/fileSectors].taken.next(i, min(i+n, fileSectors), true) - i
}

// claim takes free sectors and adds them to got. s.mu is held.
func (s *space) claim(got []span, disk uint64, n int) []span {
	i := int(disk % fileSectors)
	s.file(disk).taken.set(i, i+n, true)
	s.free -= int64(n)
	return append(got, span{disk, n})
}

// sweep takes runs of at least piece free sectors until it has n, passing over the first lead of each. The search begins at the
// cursor and comes round once; the cursor itself turns back where most sectors behind it are free, since those that were written
// before are faster. It returns how many are still missing. s.mu is held.
func (s *space) sweep(got []span, n, piece, lead int) ([]span, int) {
	files := *s.files.Load()
	start := s.cursor
	if start > uint64(2*(s.size-s.free)+growSectors) {
		start = 0
	}
	for k := 0; k <= len(files) && len(files) > 0; k++ {
		f := (int(start/fileSectors) + k) % len(files)
		d, i, longest := files[f], 0, 0
		if k == 0 {
			i = int(start % fileSectors)
		}
		whole := i == 0
		for d.most >= piece && i < d.size {
			i = d.taken.next(i, d.size, false)
			end := d.taken.next(i, d.size, true)
			longest = max(longest, end-i)
			if end-i >= piece {
				take := min(end-i-lead, n)
				disk := uint64(f)*fileSectors + uint64(i)
				got = s.claim(got, disk+uint64(lead), take)
				s.cursor = disk + uint64(max(piece, take))
				if n -= take; n == 0 {
					return got, 0
				}
			}
			i = end
		}
		if whole && d.most >= piece {
			d.most = longest
		}
	}
	return got, n
}

// release frees sectors for the next who needs some.
func (s *space) release(spans []span) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unclaim(spans)
}

func (s *space) unclaim(spans []span) {
	for _, p := range spans {
		d, i := s.file(p.disk), int(p.disk%fileSectors)
		d.taken.set(i, i+p.count, false)
		d.most = max(d.most, d.taken.next(i, d.size, true)-d.taken.before(i))
		s.free += int64(p.count)
	}
}

// holds reports whether the data files are long enough to have a run.
func (s *space) holds(r run) bool {
	files := *s.files.Load()
	i := r.disk / fileSectors
	return i < uint64(len(files)) && int(r.disk%fileSectors)+int(r.count) <= files[i].size
}

// reserve takes the sectors that a chunk already has. It returns an error when they are outside the files or taken.
func (s *space) reserve(r run) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.freeAt(r.disk, int(r.count)) != int(r.count) {
		return fmt.Errorf("%w: sectors %d to %d of %s are missing or belong to two chunks", ErrDamaged,
			r.disk%fileSectors, r.disk%fileSectors+uint64(r.count), dataName(int(r.disk/fileSectors)))
	}
	s.claim(nil, r.disk, int(r.count))
	return nil
}

func (s *space) close() (err error) {
	for _, d := range *s.files.Load() {
		if err = errors.Join(err, d.Close()); d.cached != nil {
			err = errors.Join(err, d.cached.Close())
		}
	}
	return err
}
