package publish

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path"
	"slices"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// journal can take back what a power cut may lose. It promises less than a journaling file system does:
//
//   - Data is durable once its file is synced, and so is the mtime of a directory.
//   - Any other operation is atomic. It is durable once a directory that it changes is synced, or a later operation on
//     the same path, an ancestor or a descendant is durable. A file's attributes count as part of its directory.
type journal struct {
	worst   bool   // the latest operation survives, and as little else as possible
	stash   string // for files that have lost a name
	changes []*change
}

type change struct {
	op      operation
	isLoose bool     // no later operation depends on it
	syncs   []string // the paths whose sync makes it durable
	durable bool
	undo    func() error
	release func()
}

func (j *journal) record(s *site, op operation, run func() error) error {
	if j == nil {
		return run()
	}

	if op.call == "sync" {
		for _, c := range j.changes {
			if !c.durable && slices.Contains(c.syncs, op.path) {
				c.durable = true
				c.release()
			}
		}
		return nil
	}

	c := j.prepareUndo(s, op)
	if err := run(); err != nil {
		c.release()
		return err
	}

	j.changes = append(j.changes, c)
	return nil
}

func (j *journal) prepareUndo(s *site, op operation) *change {
	c := &change{op: op, syncs: []string{path.Dir(op.path)}, undo: func() error { return nil }, release: func() {}}
	from, to := s.join(op.path), s.join(op.to)
	old, _ := os.Lstat(from) // if it is missing, the operation creates it or fails

	stash := func(name string) func() error {
		saved := fmt.Sprintf("%s/%d", j.stash, rand.Uint64())
		if os.Link(name, saved) != nil {
			return func() error { return nil }
		}

		c.release = func() { _ = os.Remove(saved) }
		return func() error { return os.Link(saved, name) }
	}

	switch op.call {
	case "create", "mkdir":
		c.undo = func() error { return os.RemoveAll(from) }
	case "link":
		c.syncs = []string{path.Dir(op.to)}
		c.undo = func() error { return os.Remove(to) }
	case "unlink":
		c.undo = stash(from)
	case "rmdir":
		c.undo = func() error { return errors.Join(os.Mkdir(from, 0o700), os.Chmod(from, old.Mode())) }
	case "rename", "rename2":
		restore := stash(to)
		c.syncs = append(c.syncs, path.Dir(op.to))
		c.undo = func() error { return errors.Join(os.Rename(to, from), restore()) }
	case "chmod", "utimes":
		if old != nil && old.IsDir() {
			c.syncs = nil
			c.isLoose = op.call == "utimes"
		}
		c.syncs = append(c.syncs, op.path)

		c.undo = func() error { return setMtime(from, posix.TimeOf(old.ModTime())) }
		if op.call == "chmod" {
			c.undo = func() error { return os.Chmod(from, old.Mode()) }
		}
	case "write", "truncate":
		data, readErr := os.ReadFile(from)
		f, err := os.OpenFile(from, os.O_WRONLY, 0)
		must(s.t, readErr, err)

		c.isLoose = true
		c.syncs = []string{op.path}
		c.release = func() { _ = f.Close() }
		c.undo = func() error {
			_, err := f.WriteAt(data, 0)
			return errors.Join(err, f.Truncate(int64(len(data))))
		}
	}
	return c
}

// cutPower takes back a random part of what is not durable.
func (j *journal) cutPower(r *rand.Rand) error {
	if j == nil {
		return nil
	}

	var retained []string
	isNeeded := func(name string) bool {
		return name != "" && slices.ContainsFunc(retained, func(later string) bool {
			return name == "." || later == "." || isWithin(name, later) || isWithin(later, name)
		})
	}

	for i, c := range slices.Backward(j.changes) {
		isLost := r.IntN(4) > 0
		if j.worst {
			isLost = i < len(j.changes)-1
		}

		switch {
		case !c.durable && isLost && (c.isLoose || !isNeeded(c.op.path) && !isNeeded(c.op.to)):
			if err := c.undo(); err != nil {
				return fmt.Errorf("take back %v: %w", c.op, err)
			}
		case !c.isLoose:
			retained = append(retained, c.op.path, c.op.to)
		}
		c.release()
	}

	j.changes = nil
	return nil
}
