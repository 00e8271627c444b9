package chaos

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"syscall"
	"time"
)

const (
	writersPerRound = 3
	stepsPerWriter  = 8
	maxRecordWords  = 2000 // all records of a round fit in maxFileBytes
)

// logRound records the history of a shared log file.
type logRound struct {
	*round
	history logHistory // guarded by round.mu
}

// runLog appends from several hosts while others tail the file and truncate it, like logrotate's
// copytruncate.
func runLog(o *round, r *rand.Rand, truncations int) contentCheck {
	l := &logRound{round: o}
	l.startFollower(r)
	for range writersPerRound {
		o.startActor(r, os.O_WRONLY|os.O_APPEND, stepsPerWriter, l.appendRecord)
	}
	for _, flag := range []int{os.O_RDONLY, os.O_RDWR} { // a mount never caches the latter
		var off int64
		o.startActor(r, flag, stepsPerWriter, func(f file, r *rand.Rand) bool { return l.tail(f, r, &off) })
	}
	o.startActor(r, os.O_WRONLY, truncations, l.truncate)
	o.actors.Wait()
	return func(data []byte, read span) error {
		l.history.reads = append(l.history.reads,
			logRead{span: read, bytes: int64(len(data)), fragments: decodeFragments(data, 0)})
		return l.history.check(o.lostAt())
	}
}

// startFollower tails the log through a descriptor that predates the writers, so that a mount serves
// it from the page cache.
func (l *logRound) startFollower(r *rand.Rand) {
	f, err := l.pickHost(r).open(l.name, os.O_RDONLY)
	if !l.ok(err) {
		return
	}
	r = rand.New(rand.NewPCG(r.Uint64(), 0))
	l.actors.Go(func() {
		var off int64
		for n := 0; n < stepsPerWriter && l.tail(f, r, &off); n++ {
			l.sleep(r)
		}
		l.ok(f.Close())
	})
}

func (l *logRound) appendRecord(f file, r *rand.Rand) bool {
	words := 1 + r.IntN([]int{20, maxRecordWords, maxRecordWords}[r.IntN(3)])
	a := logAppend{id: l.s.ids.Add(1), bytes: int64(words * wordBytes)}
	a.span = l.mutate(func() (err error) {
		a.off, err = f.appendRecord(encodeRecord(a.id, words))
		return err
	})
	var i int
	l.locked(func() {
		i = len(l.history.appends)
		l.history.appends = append(l.history.appends, a)
	})
	if a.end == forever {
		return false
	}
	if b, ok := f.(*bufferedFile); ok {
		b.onFlush(func(err error) { l.recordFlush(i, err) })
	}
	if r.IntN(4) == 0 && l.ok(f.Sync()) {
		l.locked(func() { l.history.appends[i].synced = true })
	}
	return true
}

// recordFlush records the result of the fsync or close that followed append i on a mount. The record
// may be missing only if that failed, and late only if it was stranded.
func (l *logRound) recordFlush(i int, err error) {
	l.locked(func() {
		switch a := &l.history.appends[i]; {
		case err != nil:
			a.end = forever
			a.discarded = true
		case l.mayBeStranded(a.start):
			a.end = l.s.now()
		}
	})
}

// tail reads from *off, or sometimes from the start, and advances *off.
func (l *logRound) tail(f file, r *rand.Rand, off *int64) bool {
	read := logRead{start: l.s.now()}
	if r.IntN(3) > 0 {
		read.off = *off
	}
	if r.IntN(2) == 0 {
		var err error
		read.minSize, err = f.size()
		if !l.ok(err) {
			return false
		}
	}
	data, err := readFrom(f, read.off)
	if !l.ok(err) {
		return false
	}
	read.end, read.bytes, read.fragments = l.s.now(), int64(len(data)), decodeFragments(data, read.off)
	*off = read.off + read.bytes
	l.locked(func() { l.history.reads = append(l.history.reads, read) })
	return true
}

func (l *logRound) truncate(f file, r *rand.Rand) bool {
	l.sleep(r)
	s := l.mutate(func() error {
		if r.IntN(2) == 0 {
			return f.Truncate(0)
		}
		other, err := l.pickHost(r).open(l.name, os.O_WRONLY|os.O_TRUNC)
		if err == nil {
			l.ok(other.Close())
		}
		return err
	})
	l.locked(func() { l.history.truncations = append(l.history.truncations, s) })
	return s.end != forever
}

// expectContents returns a check that the file equals want.
func expectContents(want []byte) contentCheck {
	fragments := decodeFragments(want, 0)
	return func(data []byte, read span) error {
		if got := decodeFragments(data, 0); !slices.Equal(got, fragments) {
			return fmt.Errorf("wrong contents: read %v\n got %v\nwant %v", read, got, fragments)
		}
		return nil
	}
}

// runResize writes, shrinks and extends a sparse file from several hosts, one call at a time, and
// compares it with a model. It stops once the contents are uncertain.
func runResize(o *round, r *rand.Rand) contentCheck {
	var files []file
	for range writersPerRound {
		f, err := o.pickHost(r).open(o.name, os.O_RDWR)
		if !o.ok(err) {
			return nil
		}
		defer f.Close()
		files = append(files, f)
	}
	var want []byte
	var steps []string
	var changes []resizeChange
	for range 2 * stepsPerWriter {
		o.sleep(r)
		i := r.IntN(len(files))
		off := r.IntN(3*chunkBytes/wordBytes) * wordBytes
		p := encodeRecord(o.s.ids.Add(1), 1+r.IntN(maxRecordWords))
		want = append(want, make([]byte, max(0, off+len(p)-len(want)))...)
		var err error
		if r.IntN(3) == 0 {
			steps = append(steps, fmt.Sprintf("%v: file %d truncates to %d", o.s.now(), i, off))
			want = want[:off]
			changes = append(changes, resizeChange{off: off})
			err = files[i].Truncate(int64(off))
		} else {
			steps = append(steps, fmt.Sprintf("%v: file %d writes %v", o.s.now(), i, decodeFragments(p, int64(off))))
			copy(want[off:], p)
			changes = append(changes, resizeChange{off: off, data: p, unsyncedBy: files[i]})
			_, err = files[i].WriteAt(p, int64(off))
		}
		if !o.ok(err) {
			return nil
		} else if r.IntN(2) == 0 {
			continue
		}
		reader := files[r.IntN(len(files))]
		got, err := o.compare(reader, want)

		// As in recordFlush, a buffered write may be missing if its fsync fails, for example on a full disk. It may
		// be late only if it was stranded.
		if _, buffers := reader.(*bufferedFile); err != nil && buffers {
			isStranded := o.mayBeStranded(o.span.start)
			failed := slices.DeleteFunc(slices.Clone(files), func(f file) bool { return o.ok(f.Sync()) })
			if o.lostAt() != forever {
				return nil
			}
			suspects := failed
			if isStranded {
				suspects = files
			}
			if cause := checkMissingWrites(got, changes, suspects); cause != nil {
				err = fmt.Errorf("%w\nmissing writes do not explain this: %w", err, cause)
			} else if len(failed) > 0 {
				return nil
			} else {
				for i := range changes {
					changes[i].unsyncedBy = nil
				}
				_, err = o.compare(reader, want)
			}
		}
		if err != nil {
			o.violate(fmt.Errorf("%w\nafter %q", err, steps))
		}
	}
	if !o.syncAll(files) {
		return nil
	}
	return expectContents(want)
}

// compare returns the contents of f, and an error if they can be read and differ from want.
func (o *round) compare(f file, want []byte) ([]byte, error) {
	start := o.s.now()
	if data, err := readFrom(f, 0); o.ok(err) && o.lostAt() == forever {
		return data, expectContents(want)(data, span{start, o.s.now()})
	}
	return nil, nil
}

// resizeChange is a successful write or truncation of runResize.
type resizeChange struct {
	off        int
	data       []byte // nil for a truncation to off
	unsyncedBy file   // the file that has written data, unless that is known to be synced
}

// checkMissingWrites returns an error unless got results from changes, less some unsynced writes through suspects. A
// flush can fail halfway, so any part of such a write may be missing.
func checkMissingWrites(got []byte, changes []resizeChange, suspects []file) error {
	// Only the writes since the last truncation affect the size.
	minSize := 0
	endsInSuspect := false
	for _, c := range slices.Backward(changes) {
		end := c.off + len(c.data)
		if slices.Contains(suspects, c.unsyncedBy) {
			endsInSuspect = endsInSuspect || c.off < len(got) && len(got) <= end
		} else {
			minSize = max(minSize, end)
		}
		if c.data == nil {
			break
		}
	}
	if len(got) < minSize || len(got) > minSize && !endsInSuspect || len(got)%wordBytes != 0 {
		return fmt.Errorf("the size is %d", len(got))
	}

	// A word has the value of its last change, or of an earlier one if all later ones may be missing.
	for off := 0; off < len(got); off += wordBytes {
		word := got[off : off+wordBytes]
		want := make([]byte, wordBytes)
		for _, c := range slices.Backward(changes) {
			if off < c.off || c.data != nil && off >= c.off+len(c.data) {
				continue
			}
			if c.data == nil {
				break
			}
			written := c.data[off-c.off:][:wordBytes]
			if slices.Equal(word, written) || !slices.Contains(suspects, c.unsyncedBy) {
				want = written
				break
			}
		}
		if !slices.Equal(word, want) {
			return fmt.Errorf("offset %d has %v", off, decodeFragments(word, int64(off)))
		}
	}
	return nil
}

// syncAll reports whether all writes through files are durable.
func (o *round) syncAll(files []file) bool {
	return !slices.ContainsFunc(files, func(f file) bool { return !o.ok(f.Sync()) || o.lostAt() != forever })
}

// openSuffix names the second file of an unlink round.
const openSuffix = "-open"

// runUnlink keeps reading a file that another host has unlinked or replaced.
func runUnlink(o *round, r *rand.Rand) contentCheck {
	name := o.name + openSuffix
	want := encodeRecord(o.s.ids.Add(1), 1+r.IntN(2*chunkBytes/wordBytes))
	if !o.create(o.pickHost(r), name, want) {
		return nil
	}
	reader := o.pickHost(r)
	flag := []int{os.O_RDONLY, os.O_RDWR}[r.IntN(2)]
	f, err := reader.open(name, flag)
	for n := r.IntN(3); n > 0 && err == nil; n-- { // a close must not overtake the next open
		o.ok(f.Close())
		o.sleep(r)
		f, err = reader.open(name, flag)
	}
	if !o.ok(err) {
		return nil
	}
	defer f.Close()
	if r.IntN(2) == 0 {
		o.ok(o.pickHost(r).Remove(name))
	} else {
		o.ok(o.pickHost(r).Rename(o.name, name))
	}
	for range 4 {
		time.Sleep(time.Duration(r.Int64N(int64(min(50*o.s.pace, 2*time.Second))))) // let the garbage collector run
		start := o.s.now()
		if data, err := readFrom(f, 0); o.ok(err) {
			o.violate(expectContents(want)(data, span{start, o.s.now()}))
		}
	}
	return nil
}

// lockTimeout exceeds the time for which an unreachable client keeps its locks.
const lockTimeout = time.Minute

// lockSuffix names the lock file of a round that does not lock its data file.
const lockSuffix = "-lock"

// runLockedUpdates adds IDs to a list by read-modify-write under a lock, which in half of the rounds
// is on a separate file. Two concurrent holders, a stale read, or a late write of a former holder
// would each drop an acknowledged ID.
func runLockedUpdates(o *round, r *rand.Rand) contentCheck {
	var acked []uint32
	update := func(lock, data file, r *rand.Rand) bool {
		defer func() { o.ok(lock.setLock(false)) }() // a failed attempt may have taken the lock
		id := o.s.ids.Add(1)
		if !o.ok(acquireLock(o, lock)) || !addToList(o, data, r, id) {
			return false
		}
		o.locked(func() { acked = append(acked, id) })
		return true
	}
	separate := r.IntN(2) == 0
	for range writersPerRound {
		h := o.pickHost(r)
		o.startActorOn(h, r, os.O_RDWR, stepsPerWriter/2, func(f file, r *rand.Rand) bool {
			if !separate {
				return update(f, f, r)
			}
			lock, err := h.open(o.name+lockSuffix, os.O_RDWR|os.O_CREATE)
			if !o.ok(err) {
				return false
			}
			defer lock.Close()
			return update(lock, f, r)
		})
	}
	o.actors.Wait()
	return func(data []byte, _ span) error { return checkList(data, acked) }
}

func acquireLock(o *round, f file) error {
	for end := o.s.now() + lockTimeout; o.s.now() < end; time.Sleep(2 * o.s.pace) {
		if err := f.setLock(true); !errors.Is(err, syscall.EAGAIN) {
			return err
		}
	}
	return fmt.Errorf("acquire lock: %w", context.DeadlineExceeded)
}

// addToList prepends id to the list, which has a fixed size, and reports whether that is durable.
func addToList(o *round, f file, r *rand.Rand, id uint32) bool {
	old, err := readFrom(f, 0)
	if !o.ok(err) {
		return false
	}
	o.sleep(r)
	list := make([]byte, 4*writersPerRound*stepsPerWriter)
	binary.LittleEndian.PutUint32(list, id)
	copy(list[4:], old)
	_, err = f.WriteAt(list, 0)
	return o.ok(err) && o.ok(f.Sync())
}

func checkList(data []byte, acked []uint32) error {
	var list []uint32
	for ; len(data) >= 4; data = data[4:] {
		list = append(list, binary.LittleEndian.Uint32(data))
	}
	for _, id := range acked {
		if !slices.Contains(list, id) {
			return fmt.Errorf("update under a lock was lost: %d of %v is not in %v", id, acked, list)
		}
	}
	return nil
}
