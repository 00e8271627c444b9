// Package shortcircuit lets clients on a node's own machine read chunks from its files, without a call for each read. A node tells them once
// where a chunk lies, and shares memory with them in which it counts the changes: as long as the count stands, what was told is true.
// docs/consistency.md has the rules.
package shortcircuit

import (
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/maphash"
	"os"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/chunkstore"
)

const (
	counts     = 1 << 16 // chunks share them by hash
	boardBytes = int(unsafe.Sizeof(memory{}))
)

// memory is what a node writes and clients read.
type memory struct {
	key    atomic.Uint64 // of this board; what another process has told does not hold here
	epoch  atomic.Uint64 // of the cluster map
	until  atomic.Int64  // the cluster counts on the node until then, by the machine's monotonic clock in nanoseconds
	_      [40]byte
	counts [counts]atomic.Uint64
}

// Stamp says when something was told. It is outdated when its chunk or the cluster map has changed since.
type Stamp struct{ Key, Epoch, Count uint64 }

// Board is a node's side of the shared memory.
type Board struct {
	*memory
	file  *os.File
	bytes []byte
	asked [1 << 14]atomic.Uint64 // hashes of what clients wanted to read
}

// NewBoard returns a board that nobody may rely on yet.
func NewBoard() (*Board, error) {
	fd, err := unix.MemfdCreate("benchfs-board", unix.MFD_CLOEXEC|unix.MFD_ALLOW_SEALING)
	if err != nil {
		return nil, fmt.Errorf("share memory with clients: %w", err)
	}
	b := &Board{file: os.NewFile(uintptr(fd), "board")}
	err = unix.Ftruncate(fd, int64(boardBytes))
	if err == nil {
		b.bytes, err = unix.Mmap(fd, 0, boardBytes, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	}
	if err == nil { // nobody else can write to it from now on
		_, err = unix.FcntlInt(uintptr(fd), unix.F_ADD_SEALS, unix.F_SEAL_SHRINK|unix.F_SEAL_GROW|unix.F_SEAL_FUTURE_WRITE|unix.F_SEAL_SEAL)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("share memory with clients: %w", err), b.Close())
	}
	b.memory = (*memory)(unsafe.Pointer(&b.bytes[0]))
	var key [8]byte
	_, _ = rand.Read(key[:]) // never fails
	b.key.Store(binary.LittleEndian.Uint64(key[:]))
	return b, nil
}

// Close gives the memory back. Clients keep theirs, which says that nothing holds any more.
func (b *Board) Close() error {
	if b.memory != nil {
		b.until.Store(0)
	}
	err := b.file.Close()
	if b.bytes != nil {
		err = errors.Join(err, unix.Munmap(b.bytes))
	}
	return err
}

// Changed outdates what was told of a chunk.
func (b *Board) Changed(id chunkstore.ID) { b.counts[slot(id)].Add(1) }

var seed = maphash.MakeSeed()

// Asked notes that a client wants to read a chunk from off on, and reports whether one is remembered to have done so since its last change.
func (b *Board) Asked(id chunkstore.ID, off int64) (before bool) {
	h := maphash.Comparable(seed, [4]uint64{uint64(id.Ino), id.Index, uint64(off), b.Stamp(id).Count})
	return b.asked[h%uint64(len(b.asked))].Swap(h) == h
}

// Forget outdates all that was told, as if nobody had asked for it.
func (b *Board) Forget() {
	for i := range b.counts {
		b.counts[i].Add(1)
	}
}

// Follow outdates everything that was told under another cluster map.
func (b *Board) Follow(epoch uint64) { b.epoch.Store(epoch) }

// Extend says until when the cluster counts on the node.
func (b *Board) Extend(until time.Time) { b.until.Store(sinceBoot(until)) }

// Stamp returns the stamp for what is about to be told of a chunk.
func (m *memory) Stamp(id chunkstore.ID) Stamp {
	return Stamp{m.key.Load(), m.epoch.Load(), m.counts[slot(id)].Load()}
}

// slot spreads the chunks over the counts.
func slot(id chunkstore.ID) uint64 {
	return (uint64(id.Ino)*0x9e3779b97f4a7c15 + id.Index) * 0xd6e8feb86659fd93 >> 48
}

// The clock that all processes of the machine share is read once; Go's own runs with it.
var (
	anchor      = time.Now()
	anchorNanos = func() int64 {
		var t unix.Timespec
		if err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &t); err != nil {
			panic(err) // every Linux has it
		}
		return t.Nano()
	}()
)

func sinceBoot(t time.Time) int64 { return anchorNanos + int64(t.Sub(anchor)) }
