package main

import (
	"bytes"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// patternBytes is the unit of a file's content. Twice as much fits a CPU's second cache, so verifying is cheap.
	patternBytes = 64 * kib
	// pollInterval is short enough that a barrier's time is the file system's.
	pollInterval = time.Millisecond
	// barrierTimeout ends the wait for a rank that has failed.
	barrierTimeout = time.Minute
	// peerCacheTime exceeds the second for which the peers cache attributes and directories.
	peerCacheTime = 2 * time.Second
)

// rank does one process's part of a task. It makes its own system calls, because package os adds some that the modeled
// programs do not make.
type rank struct {
	task
	id      int
	extents []extent
	files   map[int]*rankFile
	noise   []byte
	buf     []byte // aligned for O_DIRECT
	tally   tally
}

type rankFile struct {
	path    string
	size    int
	pending int // extents that are still to be read
	fd      int // -1 while closed
	mapping []byte
}

// tally is the evidence that ranks ran the shape of their task.
type tally struct {
	Bytes, Extents, Opens, Renames int
	// The kernel reports these.
	DirectOpens, Calls, CallBytes int
	CPUSeconds                    float64
}

func (t *tally) add(other tally) {
	t.Bytes += other.Bytes
	t.Extents += other.Extents
	t.Opens += other.Opens
	t.Renames += other.Renames
	t.DirectOpens += other.DirectOpens
	t.Calls += other.Calls
	t.CallBytes += other.CallBytes
	t.CPUSeconds += other.CPUSeconds
}

// checkTally fails unless the sum of all ranks' tallies fits the task.
func (t task) checkTally(got tally) error {
	_, want := t.countWork()
	var wrong string
	switch {
	case got.Bytes != want:
		wrong = "number of bytes"
	case want == 0:
		return nil
	case t.Access == mapped && got.CallBytes >= want, t.Access != mapped && got.CallBytes < want,
		(t.Access == direct) != (got.DirectOpens == got.Opens):
		wrong = "kind of access"
	case t.Access != mapped && t.RequestBytes > 0 && got.Calls < want/t.RequestBytes:
		wrong = "size of requests"
	case t.Reopen && got.Opens != got.Extents, !t.Reopen && got.Opens > t.Files*t.countRanks():
		wrong = "number of opens"
	case t.Rename != (got.Renames == t.Files):
		wrong = "number of renames"
	default:
		return nil
	}
	return fmt.Errorf("wrong %s for %s: %+v", wrong, t.describe(), got)
}

// newRank does all that needs no file system, so that it is not timed. The caller must close the rank.
func newRank(t task, id int, root string) (_ *rank, err error) {
	t.Dir = filepath.Join(root, t.Dir)
	r := &rank{task: t, id: id, extents: t.plan(id), files: map[int]*rankFile{}, noise: make([]byte, 2*patternBytes)}
	_, _ = rand.NewChaCha8(hash(t.Seed)).Read(r.noise) // never fails
	for _, e := range r.extents {
		if r.files[e.file] == nil {
			r.files[e.file] = &rankFile{path: t.path(e.file), size: t.size(e.file), fd: -1}
		}
		r.files[e.file].pending++
	}
	r.buf, err = unix.Mmap(-1, 0, min(t.RequestBytes, t.MaxBytes)+blockBytes, unix.PROT_READ|unix.PROT_WRITE,
		unix.MAP_PRIVATE|unix.MAP_ANON|unix.MAP_POPULATE)
	return r, err
}

func (r *rank) close() (err error) {
	for _, f := range r.files {
		err = errors.Join(err, f.close())
	}
	return errors.Join(err, unix.Munmap(r.buf))
}

// readCounters returns the kernel's counts of this thread's reads and writes, and of the process's CPU time.
func readCounters() (tally, error) {
	text, err := os.ReadFile("/proc/thread-self/io")
	if err != nil {
		return tally{}, err
	}
	var read, written, reads, writes int
	var cpu unix.Timespec
	_, err = fmt.Sscanf(string(text), "rchar: %d\nwchar: %d\nsyscr: %d\nsyscw: %d", &read, &written, &reads, &writes)
	err = errors.Join(err, unix.ClockGettime(unix.CLOCK_PROCESS_CPUTIME_ID, &cpu))
	return tally{Calls: reads + writes, CallBytes: read + written, CPUSeconds: time.Duration(cpu.Nano()).Seconds()}, err
}

func (r *rank) run() (tally, error) {
	runtime.LockOSThread() // for its counters
	defer runtime.UnlockOSThread()
	before, err := readCounters()
	if err != nil {
		return tally{}, err
	}
	if err := r.work(); err != nil {
		return tally{}, err
	}
	after, err := readCounters()
	r.tally.Calls = after.Calls - before.Calls
	r.tally.CallBytes = after.CallBytes - before.CallBytes
	r.tally.CPUSeconds = after.CPUSeconds - before.CPUSeconds
	return r.tally, err
}

func (r *rank) work() (err error) {
	switch r.Op {
	case opCheckNames:
		return r.checkNames(r.Files)
	case opCheckLog:
		return r.checkLog()
	case opCheckEmpty:
		// The other checks follow the rest that precedes the cold rows, but this one can meet a stale cache.
		if r.checkNames(0) == nil {
			return nil
		}
		time.Sleep(peerCacheTime)
		return r.checkNames(0)
	}
	for i, e := range r.extents {
		f := r.files[e.file]
		switch r.Op {
		case opWrite:
			err = r.write(f, e)
		case opRead, opLoad:
			err = r.read(f, e)
		case opRemove:
			err = unix.Unlink(f.path)
		case opAppend:
			err = r.appendLine(f, i)
		case opBarrier:
			err = r.passBarrier(f, i)
		}
		f.pending--
		if r.Reopen || f.pending == 0 {
			err = errors.Join(err, f.close())
		}
		if err != nil {
			return fmt.Errorf("%s %s: %w", r.Op, f.path, err)
		}
		r.tally.Extents++
	}
	return nil
}

// content returns a file's bytes from offset on: at least one, and at most limit.
func (r *rank) content(file, offset, limit int) []byte {
	start := rand.NewPCG(uint64(file), uint64(offset/patternBytes)).Uint64() % patternBytes
	rest := r.noise[start:][offset%patternBytes : patternBytes]
	return rest[:min(len(rest), limit)]
}

func (r *rank) verify(data []byte, file, offset int) error {
	for done := 0; done < len(data); {
		want := r.content(file, offset+done, len(data)-done)
		if !bytes.HasPrefix(data[done:], want) {
			return fmt.Errorf("wrong data in the %d bytes at %d", len(want), offset+done)
		}
		done += len(want)
	}
	r.tally.Bytes += len(data)
	return nil
}

// open creates missing directories on demand.
func (r *rank) open(f *rankFile, name string, flags int) (err error) {
	var stat unix.Stat_t
	if r.Stat {
		_ = unix.Stat(f.path, &stat) // a writer expects ENOENT, and a reader's open reports the error
	}
	if r.Access == direct {
		flags |= unix.O_DIRECT
	}
	f.fd, err = unix.Open(name, flags|unix.O_CLOEXEC, 0o644)
	if errors.Is(err, unix.ENOENT) && flags&unix.O_CREAT != 0 {
		if err := os.MkdirAll(filepath.Dir(name), 0o755); err != nil {
			return err
		}
		f.fd, err = unix.Open(name, flags|unix.O_CLOEXEC, 0o644)
	}
	if err != nil {
		return fmt.Errorf("open: %w", err)
	}
	r.tally.Opens++
	flags, err = unix.FcntlInt(uintptr(f.fd), unix.F_GETFL, 0) // does not reach the file system
	if flags&unix.O_DIRECT != 0 {
		r.tally.DirectOpens++
	}
	if r.Python {
		err = errors.Join(err, unix.Fstat(f.fd, &stat))
		_, _ = unix.IoctlGetTermios(f.fd, unix.TCGETS) // isatty(3), which fails
	}
	return err
}

func (f *rankFile) close() (err error) {
	if f.mapping != nil {
		err = unix.Munmap(f.mapping)
		f.mapping = nil
	}
	if f.fd >= 0 {
		err = errors.Join(err, unix.Close(f.fd))
		f.fd = -1
	}
	return err
}

func (r *rank) writeRequest(f *rankFile, data []byte) error {
	n, err := unix.Write(f.fd, data)
	if err != nil {
		return err
	}
	r.tally.Bytes += n // checkTally finds a short write
	return nil
}

func (r *rank) write(f *rankFile, e extent) error {
	name := f.path
	flags := unix.O_TRUNC
	if r.Rename { // as mkstemp(3) does
		sum := hash(r.Seed, "temporary", e.file)
		name = fmt.Sprintf("%s/tmp%x", filepath.Dir(name), sum[:8])
		flags = unix.O_EXCL
	}
	if err := r.open(f, name, flags|unix.O_WRONLY|unix.O_CREAT); err != nil {
		return err
	}
	for offset := 0; offset < e.bytes; {
		data := r.buf[:min(r.RequestBytes, e.bytes-offset)]
		if offset == 0 && r.HeaderBytes > 0 {
			data = data[:r.HeaderBytes]
		}
		for done := 0; done < len(data); {
			done += copy(data[done:], r.content(e.file, offset+done, len(data)))
		}
		if err := r.writeRequest(f, data); err != nil {
			return err
		}
		offset += len(data)
	}
	var err error
	if r.Sync {
		err = unix.Fsync(f.fd)
	}
	if r.Evict {
		err = errors.Join(err, unix.Fadvise(f.fd, 0, 0, unix.FADV_DONTNEED))
	}
	if err := errors.Join(err, f.close()); err != nil || !r.Rename {
		return err
	}
	r.tally.Renames++
	return unix.Rename(name, f.path)
}

func (r *rank) openToRead(f *rankFile) (err error) {
	if err := r.open(f, f.path, unix.O_RDONLY); err != nil {
		return err
	}
	var stat unix.Stat_t
	if err := unix.Fstat(f.fd, &stat); err != nil {
		return err
	}
	if int(stat.Size) != f.size {
		return fmt.Errorf("wrong size: %d bytes, want %d", stat.Size, f.size)
	}
	if r.Access == mapped {
		f.mapping, err = unix.Mmap(f.fd, 0, f.size, unix.PROT_READ, unix.MAP_PRIVATE)
	}
	if r.Advise {
		err = errors.Join(err, unix.Fadvise(f.fd, 0, 0, unix.FADV_SEQUENTIAL))
	}
	return err
}

func (r *rank) read(f *rankFile, e extent) error {
	if f.fd < 0 {
		if err := r.openToRead(f); err != nil {
			return err
		}
	}
	end := e.offset + e.bytes
	if r.Access == mapped {
		return r.verify(f.mapping[e.offset:end], e.file, e.offset)
	}
	for offset := e.offset; offset < end; offset += r.RequestBytes {
		length := min(r.RequestBytes, end-offset)
		if r.Access == direct {
			length = roundUp(length, blockBytes) // only a file's end is unaligned
		}
		n, err := unix.Pread(f.fd, r.buf[:length], int64(offset))
		if err != nil {
			return err
		}
		if err := r.verify(r.buf[:n], e.file, offset); err != nil { // checkTally finds a short read
			return err
		}
	}
	if r.Python && e.bytes == f.size { // read() continues until it gets nothing
		_, err := unix.Pread(f.fd, r.buf[:1], int64(end))
		return err
	}
	return nil
}

func (t task) formatLine(rank, number int) string {
	return fmt.Sprintf("%2d %*d\n", rank, t.PieceBytes-len("00 \n"), number)
}

func (r *rank) appendLine(f *rankFile, number int) error {
	if f.fd < 0 {
		if err := r.open(f, f.path, unix.O_WRONLY|unix.O_CREAT|unix.O_APPEND); err != nil {
			return err
		}
	}
	return r.writeRequest(f, []byte(r.formatLine(r.id, number)))
}

func (r *rank) passBarrier(flag *rankFile, round int) error {
	if err := r.write(flag, r.extents[round]); err != nil {
		return err
	}
	deadline := time.Now().Add(barrierTimeout)
	pause := unix.NsecToTimespec(pollInterval.Nanoseconds())
	for other := range r.countRanks() {
		name := r.path(other*len(r.extents) + round)
		for other != r.id {
			err := unix.Stat(name, new(unix.Stat_t))
			if err == nil {
				break
			}
			if !errors.Is(err, unix.ENOENT) || time.Now().After(deadline) {
				return fmt.Errorf("await %s: %w", name, err)
			}
			_ = unix.Nanosleep(&pause, nil) // an interruption only shortens it
		}
	}
	return nil
}

// checkNames fails unless the directory holds exactly the first count files.
func (r *rank) checkNames(count int) error {
	var got, want []string
	for file := range count {
		want = append(want, r.path(file))
	}
	err := filepath.WalkDir(r.Dir, func(name string, entry fs.DirEntry, err error) error {
		if err == nil && !entry.IsDir() {
			got = append(got, name)
		}
		return err
	})
	slices.Sort(got)
	slices.Sort(want)
	if err == nil && !slices.Equal(got, want) {
		return fmt.Errorf("wrong names in %s: %d files, want %d", r.Dir, len(got), len(want))
	}
	return err
}

// checkLog fails unless the file holds each rank's lines, whole and in order.
func (r *rank) checkLog() error {
	text, err := os.ReadFile(r.path(0))
	if err != nil {
		return err
	}
	next := map[int]int{}
	for line := range strings.Lines(string(text)) {
		var writer int
		if _, err := fmt.Sscan(line, &writer); err != nil || line != r.formatLine(writer, next[writer]) {
			return fmt.Errorf("wrong line in %s: %.80q", r.path(0), line)
		}
		next[writer]++
	}
	for writer := range r.Owners {
		if next[writer] != r.Count {
			return fmt.Errorf("wrong number of lines of rank %d in %s: %d", writer, r.path(0), next[writer])
		}
	}
	return nil
}
