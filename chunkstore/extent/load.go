package extent

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/vfs"
)

const (
	formatName = "format"
	format     = "benchfs chunk store 1\n"
)

// ErrDamaged is in the error of [Open] when the store's own files are not as they were written, or some are missing.
var ErrDamaged = errors.New("damaged")

// listing is what a store's directory holds.
type listing struct {
	checkpoints, logs []uint64 // generations, oldest first
	data              int      // files
	temporary         []string
	format            bool
}

func (s *Store) list() (l listing, err error) {
	entries, err := s.fsys.ReadDir(s.dir)
	if err != nil {
		return l, err
	}
	for _, e := range entries {
		name := e.Name()
		var n uint64
		switch kind, number, _ := strings.Cut(name, "-"); {
		case strings.HasSuffix(name, ".tmp"):
			l.temporary = append(l.temporary, name)
		case name == formatName:
			l.format = true
		case kind == "checkpoint" && scan(number, &n):
			l.checkpoints = append(l.checkpoints, n)
		case kind == "log" && scan(number, &n):
			l.logs = append(l.logs, n)
		case kind == "data" && scan(number, &n):
			l.data = max(l.data, int(n)+1)
		}
	}
	slices.Sort(l.checkpoints)
	slices.Sort(l.logs)
	return l, nil
}

func scan(s string, n *uint64) bool {
	got, err := fmt.Sscanf(s, "%d", n)
	return got == 1 && err == nil
}

// load brings the store to the state its directory holds, or makes a new store in an empty one.
func (s *Store) load() error {
	l, err := s.list()
	if err != nil {
		return err
	}
	for _, name := range l.temporary {
		if err := s.fsys.Remove(filepath.Join(s.dir, name)); err != nil {
			return err
		}
	}
	if s.witness, s.flushed, err = vfs.OpenWitness(s.fsys, filepath.Join(s.dir, "witness")); err != nil {
		return err
	}
	if !l.format {
		if l.data > 0 || len(l.checkpoints) > 1 || s.flushed > 0 {
			return fmt.Errorf("%w: file %s is missing, but there is data", ErrDamaged, formatName)
		}
		return s.create()
	}
	text, err := vfs.ReadFile(s.fsys, filepath.Join(s.dir, formatName))
	if err != nil {
		return err
	}
	if string(text) != format {
		return fmt.Errorf("format is %q, this version reads only %q", strings.TrimSpace(string(text)), strings.TrimSpace(format))
	}
	for range l.data {
		if err := s.space.add(0); err != nil {
			return err
		}
	}
	generation, err := s.loadCheckpoint(l.checkpoints)
	if err != nil {
		return err
	}
	if err := s.replay(generation, l.logs); err != nil {
		return err
	}
	if err := s.count(); err != nil {
		return err
	}
	if err := s.log.append(&record{Kind: kindEra, Era: s.log.era}, true); err != nil {
		return err
	}
	return s.settle() // what the last records replaced is free from now on, so they may not be in doubt any more
}

// create makes a new store. The format file comes last, so that a store half made is made again.
func (s *Store) create() error {
	name := filepath.Join(s.dir, checkpointName(1))
	if _, err := s.writeIndex(name); err != nil {
		return err
	}
	f, err := s.log.create(1)
	if err != nil {
		return err
	}
	s.log.file = f
	if err := errors.Join(s.log.begin(f, 1), f.Sync()); err != nil {
		return err
	}
	s.checkpoints = []uint64{1}
	if err := vfs.WriteFile(s.fsys, filepath.Join(s.dir, formatName), []byte(format), 0o600); err != nil {
		return err
	}
	return s.fsys.SyncDir(filepath.Dir(filepath.Clean(s.dir)))
}

// loadCheckpoint reads the newest checkpoint that is not damaged and returns its generation.
func (s *Store) loadCheckpoint(generations []uint64) (uint64, error) {
	damage := fmt.Errorf("%w: no checkpoint can be read", ErrDamaged)
	for _, g := range slices.Backward(generations) {
		name := checkpointName(g)
		size, err := s.readIndex(filepath.Join(s.dir, name))
		if err == nil {
			s.checkpoints, s.checkpointBytes = generations[:slices.Index(generations, g)+1], size
			return g, nil
		}
		s.logger.Error("checkpoint not readable; using the one before", zap.String("file", name), zap.Error(err))
		damage = errors.Join(damage, fmt.Errorf("%s: %w", name, err))
		s.stage.close()
		s.index, s.stage = newIndex(), newStage(s.stage.limit)
	}
	return 0, damage
}

func (s *Store) readIndex(name string) (size int64, err error) {
	f, err := s.fsys.OpenFile(name, os.O_RDONLY, 0)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	if size, err = f.Size(); err != nil {
		return 0, err
	}
	return size, readCheckpoint(io.NewSectionReader(f, 0, size), func(r *record) error {
		c := &chunk{}
		s.index.put(r.ID, c)
		s.restage(r)
		c.adopt(r)
		return nil
	})
}

// redo applies a record to the index alone.
func (s *Store) redo(r *record) error {
	c := s.index.get(r.ID)
	switch {
	case r.Kind == kindRemove && c != nil:
		s.forsake(c.runs)
		s.index.remove(r.ID)
	case r.Kind == kindChange:
		if c == nil {
			c = &chunk{}
			s.index.put(r.ID, c)
		}
		s.restage(r)
		s.forsake(c.apply(r))
	}
	return nil
}

// restage puts the pages of a record back into the stage.
func (s *Store) restage(r *record) {
	pages := r.Pages
	for i := range r.Runs {
		if run := &r.Runs[i]; run.staged() {
			*run, _ = s.stage.put(r.ID, run.first, pages[0], true)
			pages = pages[1:]
		}
	}
}

// forsake frees the slots of runs that a chunk had. Which places on the disk are free is found out at the end.
func (s *Store) forsake(runs []run) {
	for _, r := range runs {
		if r.staged() {
			s.stage.drop(r)
		}
	}
}
