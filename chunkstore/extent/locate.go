package extent

import (
	"bytes"
	"context"
	"encoding/binary"
	"os"
	"path/filepath"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

// Locate returns the on-disk location of n bytes at off of a chunk, or [chunkstore.ErrNotFound]. It
// is valid until [Config].OnRelocate is called for the chunk. Its file numbers are arguments for
// [Store.OpenFile].
func (s *Store) Locate(id chunkmeta.ID, off, n int64) (*chunkmeta.Location, error) {
	if err := chunkstore.CheckRange(off, n); err != nil {
		return nil, chunkstore.WrapError("locate", id, err)
	}

	// No data is read here, but checksum blocks are, and their sectors must not be reused meanwhile.
	epoch := s.deferred.beginRead()
	defer s.deferred.endRead(epoch)
	plan, ok := s.planRead(s.index.get(id), off, n)
	defer plan.release()
	if !ok {
		return nil, chunkstore.WrapError("locate", id, chunkstore.ErrNotFound)
	}
	if err := s.loadSums(id, plan.spilled, false); err != nil {
		return nil, chunkstore.WrapError("locate", id, err)
	}
	l := &chunkmeta.Location{Length: plan.length}
	for _, sum := range plan.sums {
		l.Sums = binary.LittleEndian.AppendUint32(l.Sums, sum)
	}
	pages := plan.pages
	for _, r := range plan.runs {
		out := chunkmeta.Run{First: r.first, Count: r.count}
		if r.staged() {
			// A staged sector is in no data file, so the client gets its contents. They are copied because the page
			// returns to the pool.
			out.File = chunkmeta.NoFile
			out.Page = bytes.Clone(trimZeros(pages[0].B))
			pages = pages[1:]
		} else {
			file, sector := locateSector(r.disk)
			out.File = uint32(file)
			out.Sector = uint64(sector)
		}
		l.Runs = append(l.Runs, out)
	}
	return l, nil
}

// OpenFile opens data file i for buffered reading. The caller must close it.
func (s *Store) OpenFile(i uint32) (*os.File, error) {
	return os.Open(filepath.Join(s.dir, dataName(int(i))))
}

// DropPageCache flushes the data files and evicts them from the kernel's page cache. It does nothing if the flush
// fails.
func (s *Store) DropPageCache() {
	if s.Sync(context.Background()) != nil {
		return // the page cache may hold the only copy
	}
	for _, f := range *s.alloc.files.Load() {
		if f.fd >= 0 {
			_ = unix.Fadvise(f.fd, 0, 0, unix.FADV_DONTNEED) // best effort
		}
	}
}
