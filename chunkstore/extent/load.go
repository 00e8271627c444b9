package extent

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/vfs"
)

const (
	formatName = "format"
	format     = "benchfs chunk store 3\n"
)

// ErrCorruptStore is wrapped by the error from [Open] if the store's files are corrupt or missing. A gap among the
// data files is the exception, and yields the error from opening the missing one.
var ErrCorruptStore = errors.New("corrupt")

// dirListing classifies the files in a store's directory.
type dirListing struct {
	checkpoints, journals []uint64 // generations, oldest first
	data                  int      // number of data files
	temporary             []string
	format                bool
}

func (s *Store) listDir() (l dirListing, err error) {
	entries, err := s.fsys.ReadDir(s.dir)
	if err != nil {
		return l, err
	}
	for _, e := range entries {
		name := e.Name()

		// The number must be all of the rest. An operator's copy such as log-00000007.bak would otherwise repeat a
		// generation, and recovery would declare the store corrupt.
		kind, number, _ := strings.Cut(name, "-")
		switch n, err := strconv.ParseUint(number, 10, 64); {
		case strings.HasSuffix(name, ".tmp"):
			l.temporary = append(l.temporary, name)
		case name == formatName:
			l.format = true
		case err != nil: // not one of the store's numbered files
		case kind == "checkpoint":
			l.checkpoints = append(l.checkpoints, n)
		case kind == "log":
			l.journals = append(l.journals, n)
		case kind == "data":
			// The highest number is used instead of a count, so that a missing file before it makes openFiles fail.
			l.data = max(l.data, int(n)+1)
		}
	}

	// Recovery depends on the order of the generations, which should not rest on how their names sort.
	slices.Sort(l.checkpoints)
	slices.Sort(l.journals)
	return l, nil
}

// load recovers the store from its checkpoint and journal, or initializes an empty directory.
func (s *Store) load() error {
	l, err := s.listDir()
	if err != nil {
		return err
	}

	// These are left from a crash before their rename, so nothing refers to them.
	for _, name := range l.temporary {
		if err := s.fsys.Remove(filepath.Join(s.dir, name)); err != nil {
			return err
		}
	}
	s.durableMarker, s.flushed, err = vfs.OpenDurableMarker(s.fsys, filepath.Join(s.dir, "durable"))
	if err != nil {
		return err
	}

	// An interrupted create leaves at most one checkpoint and no data. Anything more means that the format file was
	// lost, and initializing the directory would silently discard its chunks.
	if !l.format {
		if l.data > 0 || len(l.checkpoints) > 1 || s.flushed > 0 {
			return fmt.Errorf("%w: file %s is missing, but there is data", ErrCorruptStore, formatName)
		}
		return s.create()
	}
	text, err := vfs.ReadFile(s.fsys, filepath.Join(s.dir, formatName))
	if err != nil {
		return err
	}
	if string(text) != format {
		return fmt.Errorf("format is %q, this version reads only %q",
			strings.TrimSpace(string(text)), strings.TrimSpace(format))
	}
	if err := s.alloc.openFiles(l.data); err != nil {
		return err
	}
	generation, err := s.loadCheckpoint(l.checkpoints)
	if err != nil {
		return err
	}
	if err := s.replay(generation, l.journals); err != nil {
		return err
	}

	// Free space is computed only now. While the journal is replayed over a fuzzy checkpoint, two chunks can appear
	// to own the same sector.
	if err := s.rebuildAllocator(); err != nil {
		return err
	}

	// The mount ID tells the next recovery whether the page cache has survived since this point.
	// The record may use the journal's reserve, because a store must open on a full disk for anything to be
	// deleted.
	if err := s.journal.append(&record{Kind: kindOpen, MountID: s.journal.mountID}, true); err != nil {
		return err
	}

	// Sectors replaced by the last records are now reusable, so a later recovery must not need to
	// verify them.
	if err := s.flushWithMark(); err != nil {
		return err
	}
	return s.recoverHoles()
}

// create initializes a new store. The format file is written last, so an interrupted initialization
// starts over.
func (s *Store) create() error {
	name := filepath.Join(s.dir, checkpointName(1))
	if _, err := s.writeIndex(name); err != nil {
		return err
	}
	f, err := s.journal.createFile(1)
	if err != nil {
		return err
	}
	s.journal.file = f
	if err := errors.Join(s.journal.switchFile(f, 1), f.Sync()); err != nil {
		return err
	}
	s.checkpoints = []uint64{1}
	if err := vfs.WriteFile(s.fsys, filepath.Join(s.dir, formatName), []byte(format), 0o600); err != nil {
		return err
	}
	return s.fsys.SyncDir(filepath.Dir(filepath.Clean(s.dir)))
}

// loadCheckpoint loads the newest intact checkpoint and returns its generation.
func (s *Store) loadCheckpoint(generations []uint64) (uint64, error) {
	corruption := fmt.Errorf("%w: no checkpoint can be read", ErrCorruptStore)
	for _, g := range slices.Backward(generations) {
		name := checkpointName(g)
		size, err := s.readIndex(filepath.Join(s.dir, name))
		if err == nil {
			s.checkpoints = generations[:slices.Index(generations, g)+1]
			s.checkpointBytes = size
			return g, nil
		}
		s.logger.Error("checkpoint unreadable; falling back to the previous checkpoint",
			zap.String("file", name), zap.Error(err))
		corruption = errors.Join(corruption, fmt.Errorf("%s: %w", name, err))

		// Discard the part that was loaded, which would mix with the older checkpoint.
		s.staging.close()
		s.index = newIndex()
		s.staging = newStagingArea(s.staging.limit)
	}
	return 0, corruption
}

func (s *Store) readIndex(name string) (size int64, err error) {
	f, err := s.fsys.OpenFile(name, os.O_RDONLY, 0)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	size, err = f.Size()
	if err != nil {
		return 0, err
	}
	return size, readCheckpoint(io.NewSectionReader(f, 0, size), func(r *record) error {
		c := &chunk{}
		s.index.put(r.ID, c)
		s.restagePages(r)
		c.initFromRecord(r)
		return nil
	})
}

// redo applies a journal record to the index without updating the allocator.
func (s *Store) redo(r *record) error {
	c := s.index.get(r.ID)
	switch {
	case r.Kind == kindRemove && c != nil:
		s.dropStaged(c.runs)
		s.index.remove(r.ID)
	case r.Kind == kindUpdate:
		if c == nil {
			c = &chunk{}
			s.index.put(r.ID, c)
		}
		s.restagePages(r)
		s.dropStaged(c.apply(r))
	}
	return nil
}

// restagePages copies a record's inline sectors back into the staging area.
func (s *Store) restagePages(r *record) {
	pages := r.Pages
	for i := range r.Runs {
		if run := &r.Runs[i]; run.staged() {
			*run, _ = s.staging.put(r.ID, run.first, pages[0], true)
			pages = pages[1:]
		}
	}
}

// dropStaged frees the staging slots among runs. Free disk space is computed after replay, by
// rebuildAllocator.
func (s *Store) dropStaged(runs []run) {
	for _, r := range runs {
		if r.staged() {
			s.staging.drop(r)
		}
	}
}
