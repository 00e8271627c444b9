// Package memstore keeps small records in a file in memory, where the next process finds them if this one is killed.
// Adding or deleting a record is atomic, and makes no system call unless the file has to grow.
//
// The file consists of segments, each of which is divided into slots of one size. A segment's first slot holds that
// size. Any other slot starts with a header word, which is 0 while it is free, followed by the text and the numbers.
package memstore

import (
	"encoding/binary"
	"errors"
	"math/bits"
	"os"
	"sync"
	"sync/atomic"
	"unsafe"

	"golang.org/x/sys/unix"
)

const (
	// segmentBytes is a judgment between the memory of an idle store and the number of mappings of a large one.
	segmentBytes = 256 << 10

	// The sizes of slots are powers of two. The header has 16 bits for the length of a text.
	minShift, maxShift = 5, 16
	headerBytes        = 4

	// These are offsets in a segment. The second is used only in the first one.
	shiftOffset, incompleteOffset = 0, 1
)

// Store is safe for concurrent use, by one process at a time. Its mappings last as long as the process.
type Store struct {
	fd int

	mu       sync.Mutex
	segments [][]byte
	free     [maxShift + 1][]Ref // by the size of the slots
}

// Ref is the offset of a record in the file. 0 stands for none.
type Ref int64

// Open returns the store in the file that is open as fd, which may be empty.
func Open(fd int) (*Store, error) {
	var stat unix.Stat_t
	if err := unix.Fstat(fd, &stat); err != nil {
		return nil, os.NewSyscallError("fstat", err)
	}

	s := &Store{fd: fd}
	for range max(stat.Size/segmentBytes, 1) {
		if err := s.mapSegment(minShift); err != nil {
			return nil, err
		}
	}
	return s, nil
}

// CheckComplete returns an error if a record was ever left out.
func (s *Store) CheckComplete() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.segments[0][incompleteOffset] != 0 {
		return errors.New("a record was too large, or there was no memory for it")
	}
	return nil
}

// mapSegment maps the next segment. If that is new, its slots get 1<<shift bytes.
func (s *Store) mapSegment(shift int) error {
	// With a hole, a lack of memory would show as SIGBUS instead of an error.
	start := int64(len(s.segments)) * segmentBytes
	var err error = unix.EINTR
	for err == unix.EINTR {
		err = unix.Fallocate(s.fd, 0, start, segmentBytes)
	}
	if err != nil {
		return os.NewSyscallError("fallocate", err)
	}
	segment, err := unix.Mmap(s.fd, start, segmentBytes, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	if err != nil {
		return os.NewSyscallError("mmap", err)
	}

	if segment[shiftOffset] == 0 {
		segment[shiftOffset] = byte(shift)
	}
	shift = int(segment[shiftOffset])
	s.segments = append(s.segments, segment)
	for off := 1 << shift; off < segmentBytes; off += 1 << shift {
		if findHeader(segment[off:]).Load() == 0 {
			s.free[shift] = append(s.free[shift], Ref(start)+Ref(off))
		}
	}
	return nil
}

// findHeader returns a slot's header. From the top, it has a byte each for the table and the count of numbers, and two
// for the length of the text.
//
// The header must be stored at once and after the rest, or a kill could leave half a record. Go has no atomic access to
// a byte slice, hence the cast. It is valid because slots are aligned to at least 32 bytes, and are never unmapped.
func findHeader(slot []byte) *atomic.Uint32 { return (*atomic.Uint32)(unsafe.Pointer(&slot[0])) }

func (s *Store) findSlot(r Ref) (slot []byte, shift byte) {
	segment := s.segments[r/segmentBytes]
	return segment[r%segmentBytes:], segment[shiftOffset]
}

// Table is a set of records in a store. A nil table keeps nothing.
type Table struct {
	store *Store
	id    uint8
}

// Table returns the table with an ID, which must not be 0.
func (s *Store) Table(id uint8) *Table { return &Table{s, id} }

// Add adds a record. If it cannot, it returns 0, and [Store.CheckComplete] fails from then on: this process does not
// depend on its records, so only the next one has to care.
func (t *Table) Add(text string, numbers ...uint64) Ref {
	if t == nil {
		return 0
	}
	encoded := make([]byte, 0, 128) // on the stack
	for _, n := range numbers {
		encoded = binary.AppendUvarint(encoded, n)
	}
	shift := max(bits.Len(uint(headerBytes+len(text)+len(encoded)-1)), minShift)

	s := t.store
	s.mu.Lock()
	defer s.mu.Unlock()
	if shift > maxShift || len(s.free[shift]) == 0 && s.mapSegment(shift) != nil {
		s.segments[0][incompleteOffset] = 1
		return 0
	}
	last := len(s.free[shift]) - 1
	r := s.free[shift][last]
	s.free[shift] = s.free[shift][:last]

	// The header comes last, so that a kill leaves either a free slot or the whole record.
	slot, _ := s.findSlot(r)
	copy(slot[headerBytes:], text)
	copy(slot[headerBytes+len(text):], encoded)
	findHeader(slot).Store(uint32(t.id)<<24 | uint32(len(numbers))<<16 | uint32(len(text)))
	return r
}

// Delete deletes a record, unless r is 0. It must not be repeated.
func (t *Table) Delete(r Ref) {
	if r == 0 {
		return
	}
	s := t.store
	s.mu.Lock()
	defer s.mu.Unlock()
	slot, shift := s.findSlot(r)
	findHeader(slot).Store(0)
	s.free[shift] = append(s.free[shift], r)
}

// Replace adds a record in the place of *r, which may be 0. A kill can leave both.
func (t *Table) Replace(r *Ref, text string, numbers ...uint64) {
	old := *r
	*r = t.Add(text, numbers...)
	t.Delete(old)
}

// EditText returns the memory of a record's text, or nil if r is 0.
func (t *Table) EditText(r Ref) []byte {
	if r == 0 {
		return nil
	}
	t.store.mu.Lock()
	defer t.store.mu.Unlock()
	slot, _ := t.store.findSlot(r)
	return findText(slot)
}

func findText(slot []byte) []byte { return slot[headerBytes:][:uint16(findHeader(slot).Load())] }

// Record is a copy of what was added.
type Record struct {
	Ref     Ref
	Text    string
	Numbers []uint64
}

// List returns the table's records in no particular order. It scans the whole store.
func (t *Table) List() (records []Record) {
	if t == nil {
		return nil
	}
	t.store.mu.Lock()
	defer t.store.mu.Unlock()
	for i, segment := range t.store.segments {
		size := 1 << segment[shiftOffset]
		for off := size; off < segmentBytes; off += size {
			if uint8(findHeader(segment[off:]).Load()>>24) == t.id {
				records = append(records, decode(Ref(i*segmentBytes+off), segment[off:]))
			}
		}
	}
	return records
}

func decode(ref Ref, slot []byte) Record {
	r := Record{Ref: ref, Text: string(findText(slot))}
	rest := slot[headerBytes+len(r.Text):]
	for range uint8(findHeader(slot).Load() >> 16) {
		number, n := binary.Uvarint(rest)
		r.Numbers = append(r.Numbers, number)
		rest = rest[n:]
	}
	return r
}
