package shortcircuit

import (
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"sync"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/bufpool"
	"github.com/benchfs/benchfs/internal/cluster/placement"
)

const (
	sector   = chunkstore.SectorBytes
	stride   = 256 << 10 // is read and then checked while it is in the processor's cache
	askTime  = 2 * time.Second
	fileMost = 1024 // kept open
)

// DirectBytes is the least that is worth a transfer from the disk of its own, with nothing fetched ahead.
const DirectBytes = 512 << 10

// Errors that a read by the short cut ends with. The node has to be asked then.
var (
	ErrOutdated = errors.New("what was told of the chunk does not hold any more")
	ErrGone     = errors.New("the node has ended")
	errDamaged  = errors.New("checksum mismatch")
	errForged   = errors.New("what listens in the node's place is no node")
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Peer is a client's side: the board and the files of one node, as long as that runs.
type Peer struct {
	conn   int
	board  *memory
	bytes  []byte
	closed sync.Once

	asking sync.Mutex   // held while the node is asked for a file; goes before mu
	mu     sync.RWMutex // held for reading while files are read
	files  map[want]int
	gone   bool
}

// Dial connects to the node with the given instance if it runs on this machine and lets this process read its files.
func Dial(instance uint64) (*Peer, error) {
	fd, err := unix.Socket(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	p := &Peer{conn: fd, files: map[want]int{}}
	limit := unix.NsecToTimeval(int64(askTime))
	err = errors.Join(unix.SetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_RCVTIMEO, &limit), unix.SetsockoptTimeval(fd, unix.SOL_SOCKET, unix.SO_SNDTIMEO, &limit))
	if err == nil {
		err = unix.Connect(fd, &unix.SockaddrUnix{Name: address(instance).Name})
	}
	if err == nil {
		err = p.openBoard()
	}
	if err != nil {
		p.Close()
		return nil, fmt.Errorf("read files of a node on this machine: %w", err)
	}
	return p, nil
}

func (p *Peer) openBoard() error {
	fd, err := p.ask(wantBoard)
	if err != nil {
		return err
	}
	defer func() { _ = unix.Close(fd) }()
	// Anybody can take the node's name while that does not run, and memory that shrinks would kill this process.
	var file unix.Stat_t
	if seals, err := unix.FcntlInt(uintptr(fd), unix.F_GET_SEALS, 0); err != nil || seals&unix.F_SEAL_SHRINK == 0 {
		return errForged
	}
	if err := unix.Fstat(fd, &file); err != nil || file.Size != int64(boardBytes) {
		return errForged
	}
	if p.bytes, err = unix.Mmap(fd, 0, boardBytes, unix.PROT_READ, unix.MAP_SHARED); err != nil {
		return err
	}
	p.board = (*memory)(unsafe.Pointer(&p.bytes[0]))
	return nil
}

// Close lets go of the node's files, when nobody reads them any more.
func (p *Peer) Close() { p.closed.Do(p.close) }

func (p *Peer) close() {
	_ = unix.Shutdown(p.conn, unix.SHUT_RDWR) // nobody waits for an answer any more
	p.asking.Lock()
	defer p.asking.Unlock()
	p.mu.Lock()
	defer p.mu.Unlock()
	p.gone = true
	for _, fd := range p.files {
		_ = unix.Close(fd)
	}
	if p.bytes != nil {
		_ = unix.Munmap(p.bytes)
	}
	_ = unix.Close(p.conn)
}

// ask returns a descriptor of what is wanted. After an error the connection has ended: a late answer would be taken for the next one.
func (p *Peer) ask(w want) (fd int, err error) {
	defer func() {
		if err != nil {
			_ = unix.Shutdown(p.conn, unix.SHUT_RDWR)
			err = fmt.Errorf("%w: %w", ErrGone, err)
		}
	}()
	var req [wantBytes]byte
	binary.LittleEndian.PutUint32(req[:], w.target)
	binary.LittleEndian.PutUint32(req[4:], w.file)
	if err := unix.Sendto(p.conn, req[:], unix.MSG_NOSIGNAL, nil); err != nil {
		return -1, err
	}
	answer, rights := make([]byte, 1), make([]byte, unix.CmsgSpace(4))
	n, got, _, _, err := unix.Recvmsg(p.conn, answer, rights, unix.MSG_CMSG_CLOEXEC)
	for errors.Is(err, unix.EINTR) { // which SA_RESTART does not prevent where there is a time limit
		n, got, _, _, err = unix.Recvmsg(p.conn, answer, rights, unix.MSG_CMSG_CLOEXEC)
	}
	if err != nil {
		return -1, err
	}
	list, err := unix.ParseSocketControlMessage(rights[:got])
	if err != nil || n == 0 || len(list) != 1 {
		return -1, errors.New("no file in the answer")
	}
	fds, err := unix.ParseUnixRights(&list[0])
	if err != nil || len(fds) != 1 {
		return -1, errors.New("no file in the answer")
	}
	return fds[0], nil
}

// file returns a descriptor of a file. p.mu is held for reading, though not all the time.
func (p *Peer) file(w want) (int, error) {
	for {
		if p.gone {
			return -1, ErrGone
		}
		if fd, ok := p.files[w]; ok {
			return fd, nil
		}
		p.mu.RUnlock()
		err := p.fetch(w)
		p.mu.RLock()
		if err != nil {
			return -1, err
		}
	}
}

// fetch gets a file from the node, while others read those that are there.
func (p *Peer) fetch(w want) error {
	p.asking.Lock()
	defer p.asking.Unlock()
	p.mu.RLock()
	_, ok := p.files[w]
	ok = ok || p.gone
	p.mu.RUnlock()
	if ok {
		return nil
	}
	fd, err := p.ask(w)
	if err != nil {
		return err
	}
	if w.direct {
		_, _ = unix.FcntlInt(uintptr(fd), unix.F_SETFL, unix.O_DIRECT) // where there is no such thing, it is read as the other one
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for old, fd := range p.files {
		if len(p.files) < fileMost {
			break
		}
		_ = unix.Close(fd)
		delete(p.files, old)
	}
	p.files[w] = fd
	return nil
}

// Read fills b from byte off of a chunk, of which the node told at the given time where it lies. It returns the bytes read, fewer than
// len(b) when the chunk ends before. After an error b holds anything, and the node has to be asked.
//
// With once, nobody is expected to read it again: long runs then go past the kernel's memory.
func (p *Peer) Read(t placement.TargetID, id chunkstore.ID, told Stamp, l *chunkstore.Location, b []byte, off int64, once bool) (int, error) {
	p.mu.RLock()
	defer p.mu.RUnlock()
	if p.gone {
		return 0, ErrGone
	}
	// What is true now is what the reader gets: later changes of the chunk show in the stamp before they touch its sectors.
	if sinceBoot(time.Now()) >= p.board.until.Load() || p.board.Stamp(id) != told {
		return 0, cmp.Or(p.alive(), ErrOutdated)
	}
	b = b[:max(0, min(int64(len(b)), l.Length-off))]
	if err := p.read(t, l, b, off, once); err != nil {
		return 0, err
	}
	if p.gone || p.board.Stamp(id) != told {
		return 0, ErrOutdated
	}
	return len(b), p.alive() // or another process may have changed the files meanwhile
}

// Fetch has the kernel read a part of a chunk into its memory, as far as it has to come from the disk, and does not wait for that. Data that
// lies close together there is fetched with what is between, since writers who took turns leave no order but a rough one.
func (p *Peer) Fetch(t placement.TargetID, l *chunkstore.Location, off, end int64) {
	p.mu.RLock()
	defer p.mu.RUnlock()
	if p.gone {
		return
	}
	var file uint32
	var from, to int64 // sectors of the file
	advise := func() {
		if fd, err := p.file(want{target: uint32(t), file: file}); err == nil && from < to {
			_ = unix.Fadvise(fd, from*sector, (to-from)*sector, unix.FADV_WILLNEED) // advice
		}
	}
	for i := range l.Runs {
		r := &l.Runs[i]
		first, last := max(off/sector, int64(r.First)), min((end+sector-1)/sector, int64(r.End()))
		if first >= last || r.File == chunkstore.NoFile {
			continue
		}
		begin := int64(r.Sector) + first - int64(r.First)
		if r.File != file || begin < from-closeSectors || begin > to+closeSectors {
			advise()
			file, from, to = r.File, begin, begin
		}
		from, to = min(from, begin), max(to, begin+last-first)
	}
	advise()
}

const closeSectors = 64

// alive returns an error when the node's process has ended.
func (p *Peer) alive() error {
	ended := []unix.PollFd{{Fd: int32(p.conn), Events: unix.POLLRDHUP}}
	n, err := unix.Poll(ended, 0)
	for errors.Is(err, unix.EINTR) {
		n, err = unix.Poll(ended, 0)
	}
	if n == 0 && err == nil {
		return nil
	}
	return ErrGone
}

func (p *Peer) read(t placement.TargetID, l *chunkstore.Location, b []byte, off int64, once bool) error {
	edges := bufpool.Get(2 * sector)
	defer edges.Release()
	end, at, sums := off+int64(len(b)), off, 0
	for i := range l.Runs {
		r := &l.Runs[i]
		first, last := max(off/sector, int64(r.First)), min((end+sector-1)/sector, int64(r.End()))
		if first < last {
			if hole := first*sector - at; hole > 0 {
				clear(b[at-off : at-off+hole])
			}
			w := want{uint32(t), r.File, once && (last-first)*sector >= DirectBytes && aligned(b, off)}
			if err := p.readRun(w, l, r, sums-int(r.First), b, off, first, last, edges.B); err != nil {
				return err
			}
			at = min(last*sector, end)
		}
		sums += int(r.Count)
	}
	clear(b[at-off:])
	return nil
}

// aligned reports whether a disk can put sectors into b, which is to hold the bytes from off on.
func aligned(b []byte, off int64) bool {
	return (uintptr(unsafe.Pointer(unsafe.SliceData(b)))-uintptr(off))%sector == 0
}

// readRun reads the sectors from first to last of a run. The checksum of a sector is that many places behind its number.
func (p *Peer) readRun(w want, l *chunkstore.Location, r *chunkstore.Run, sums int, b []byte, off, first, last int64, edges []byte) error {
	fd, err := -1, error(nil)
	if r.File != chunkstore.NoFile {
		if fd, err = p.file(w); err != nil {
			return err
		}
	}
	end := off + int64(len(b))
	for from := first; from < last; {
		to := min(from+stride/sector, last)
		if w.direct {
			to = last
		}
		// The first and the last sector may have more than what is wanted.
		var parts [3][]byte
		list, lo, hi := parts[:0], from*sector, to*sector
		head, tail := lo < off, false
		if head {
			list, lo = append(list, edges[:sector]), lo+sector
		}
		if tail = hi > end && hi > lo; tail {
			hi -= sector
		}
		if lo < hi {
			list = append(list, b[lo-off:hi-off])
		}
		if tail {
			list = append(list, edges[sector:])
		}
		switch at, n := (int64(r.Sector)+from-int64(r.First))*sector, (to-from)*sector; {
		case fd < 0:
			clear(list[0][copy(list[0], r.Page):])
		case w.direct:
			err = readAll(fd, list, at, n)
		default:
			err = readCached(fd, list, at, n, (last-from)*sector)
		}
		if err != nil {
			return err
		}
		i := int(from) + sums
		for _, part := range list {
			for ; len(part) > 0; part = part[sector:] {
				if crc32.Checksum(part[:sector], castagnoli) != l.Sum(i) {
					return errDamaged // the node knows what to do
				}
				i++
			}
		}
		if head {
			copy(b, edges[off-from*sector:sector])
		}
		if tail {
			copy(b[hi-off:], edges[sector:])
		}
		from = to
	}
	return nil
}

// readCached fills list with n bytes. When they are not in memory, the kernel is told that all of the range of that length is wanted.
func readCached(fd int, list [][]byte, off, n, all int64) error {
	if all >= hugeBytes && lacks(fd, off, n) && fetchHuge(fd, off, all) == nil { // before any read, which would have small pages fetched
		return readAll(fd, list, off, n)
	}
	got, err := unix.Preadv2(fd, list, off, unix.RWF_NOWAIT)
	if int64(got) == n && err == nil {
		return nil
	}
	if all < hugeBytes || errors.Is(err, unix.EOPNOTSUPP) || fetchHuge(fd, off, all) != nil {
		_ = unix.Fadvise(fd, off, all, unix.FADV_WILLNEED) // advice
	}
	return readAll(fd, list, off, n)
}

func readAll(fd int, list [][]byte, off, n int64) error {
	got, err := unix.Preadv(fd, list, off)
	if err == nil && int64(got) < n {
		err = errDamaged
	}
	return err
}

// lacks reports whether the kernel says that it does not have all of a range in its memory. Before Linux 6.5 it says nothing.
func lacks(fd int, off, n int64) bool {
	var has unix.Cachestat_t
	err := unix.Cachestat(uint(fd), &unix.CachestatRange{Off: uint64(off), Len: uint64(n)}, &has, 0)
	return err == nil && int64(has.Cache)*int64(os.Getpagesize()) < n
}

// hugeBytes is the least that is worth the 2 MiB around it.
const hugeBytes = 1 << 20

// fetchHuge brings a range into the kernel's memory, in huge pages where the file system has them: they are faster to copy from than the small ones
// which advice gets.
func fetchHuge(fd int, off, n int64) error {
	m, err := unix.Mmap(fd, off, int(n), unix.PROT_READ, unix.MAP_SHARED)
	if err != nil {
		return err
	}
	if err = unix.Madvise(m, unix.MADV_HUGEPAGE); err == nil {
		err = unix.Madvise(m, unix.MADV_POPULATE_READ)
	}
	return errors.Join(err, unix.Munmap(m))
}
