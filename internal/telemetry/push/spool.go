package push

import (
	"cmp"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"sync"

	"github.com/benchfs/benchfs/internal/vfs"
)

// spool keeps batches on disk until every store has them: one file for each, named by its number, a CRC-32C before its
// content. The files are not synced: they survive the process, and most are gone before the disk would see them.
type spool struct {
	fs  vfs.FS
	dir string
	max int64 // bytes

	mu      sync.Mutex
	next    uint64            // number of the next batch
	kept    []batch           // oldest first
	bytes   int64             // of all that are kept
	wanted  map[string]uint64 // by store: the number of the next batch it wants
	changed chan struct{}     // closed and replaced with each change
}

type batch struct {
	n     uint64
	bytes int64
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// spoolBytes bounds a spool by default.
const spoolBytes = 128 << 20

// cursorFile says how far each store is, as long as there is one that lags.
const cursorFile = "cursors.json"

func openSpool(fsys vfs.FS, dir string, maxBytes int64) (*spool, error) {
	s := &spool{fs: fsys, dir: dir, max: maxBytes, next: 1, wanted: map[string]uint64{}, changed: make(chan struct{})}
	if err := fsys.MkdirAll(dir, 0o750); err != nil {
		return nil, err
	}
	entries, err := fsys.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		n, err := strconv.ParseUint(e.Name(), 16, 64)
		if err != nil {
			continue
		}
		st, err := fsys.Stat(filepath.Join(dir, e.Name()))
		if errors.Is(err, fs.ErrNotExist) {
			continue // another user of a Backlog has just delivered it
		} else if err != nil {
			return nil, err
		}
		s.kept = append(s.kept, batch{n, st.Size()})
		s.bytes += st.Size()
		s.next = max(s.next, n+1)
	}
	slices.SortFunc(s.kept, func(a, b batch) int { return cmp.Compare(a.n, b.n) })
	return s, s.readCursors()
}

func (s *spool) readCursors() error {
	b, err := vfs.ReadFile(s.fs, filepath.Join(s.dir, cursorFile))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	if json.Unmarshal(b, &s.wanted) != nil {
		s.wanted = map[string]uint64{} // stores take a batch twice without harm
	}
	for _, n := range s.wanted {
		s.next = max(s.next, n) // a number is never used twice
	}
	return nil
}

func (s *spool) path(n uint64) string { return filepath.Join(s.dir, fmt.Sprintf("%016x", n)) }

// add keeps a batch, and returns its number and how many of the oldest had to go to make room.
func (s *spool) add(content []byte) (n uint64, dropped int, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	size := int64(len(content)) + 4
	for len(s.kept) > 0 && s.bytes+size > s.max {
		s.drop(0)
		dropped++
	}
	n = s.next
	s.next++
	if err := s.write(s.path(n), content); err != nil {
		return n, dropped, err
	}
	s.kept = append(s.kept, batch{n, size})
	s.bytes += size
	s.wake()
	return n, dropped, nil
}

func (s *spool) write(name string, content []byte) error {
	f, err := s.fs.OpenFile(name, os.O_CREATE|os.O_TRUNC|os.O_WRONLY, 0o640)
	if err != nil {
		return err
	}
	_, err = f.WriteAt(append(binary.LittleEndian.AppendUint32(nil, crc32.Checksum(content, castagnoli)), content...), 0)
	if err = errors.Join(err, f.Close()); err != nil {
		err = errors.Join(err, s.fs.Remove(name))
	}
	return err
}

// wake tells those who wait that something changed. The caller holds mu.
func (s *spool) wake() {
	close(s.changed)
	s.changed = make(chan struct{})
}

// drop forgets kept batch i. The caller holds mu.
func (s *spool) drop(i int) {
	s.fs.Remove(s.path(s.kept[i].n)) // at worst it is sent twice
	s.bytes -= s.kept[i].bytes
	s.kept = slices.Delete(s.kept, i, i+1)
}

// follow makes the given stores those that batches are kept for. One that is new wants all that are kept.
func (s *spool) follow(stores []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for store := range s.wanted {
		if !slices.Contains(stores, store) {
			delete(s.wanted, store)
		}
	}
	for _, store := range stores {
		if _, ok := s.wanted[store]; !ok {
			s.wanted[store] = 0
		}
	}
	s.sweep()
}

// sweep forgets what every store has. The caller holds mu.
func (s *spool) sweep() {
	if len(s.wanted) == 0 {
		return
	}
	least := s.next
	for _, n := range s.wanted {
		least = min(least, n)
	}
	for len(s.kept) > 0 && s.kept[0].n < least {
		s.drop(0)
	}
	s.wake()
}

// get waits for the next batch that a store wants, and returns it. It returns errDamaged for one that is not as it was
// written; the caller gives it up with done.
func (s *spool) get(ctx context.Context, store string) (n uint64, content []byte, err error) {
	for {
		s.mu.Lock()
		i := slices.IndexFunc(s.kept, func(b batch) bool { return b.n >= s.wanted[store] })
		changed := s.changed
		if i >= 0 {
			n = s.kept[i].n
			content, err = vfs.ReadFile(s.fs, s.path(n))
		}
		s.mu.Unlock()
		if i >= 0 {
			if err != nil || len(content) < 4 || crc32.Checksum(content[4:], castagnoli) != binary.LittleEndian.Uint32(content) {
				return n, nil, errors.Join(errDamaged, err)
			}
			return n, content[4:], nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return 0, nil, ctx.Err()
		}
	}
}

var errDamaged = errors.New("batch is damaged")

// done notes that a store wants batch n no more.
func (s *spool) done(store string, n uint64) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, ok := s.wanted[store]; !ok {
		return nil // it left meanwhile
	}
	s.wanted[store] = n + 1
	s.sweep()
	if len(s.kept) == 0 || s.kept[0].n > n {
		return nil
	}
	b, err := json.Marshal(s.wanted)
	if err != nil {
		return err
	}
	return vfs.WriteFile(s.fs, filepath.Join(s.dir, cursorFile), b, 0o640)
}

// delivered waits until no store wants batch n any more.
func (s *spool) delivered(ctx context.Context, n uint64) error {
	for {
		s.mu.Lock()
		gone, changed := len(s.kept) == 0 || s.kept[0].n > n, s.changed
		s.mu.Unlock()
		if gone {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}
