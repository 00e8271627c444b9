package publish

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// The owner writes to each file that a commit replaces, patches or removes, before each operation. The job either
// continues, or is killed after that operation.
func TestNoticedEditsAreKept(t *testing.T) {
	defer func(old int) { parallelism = old }(parallelism)
	parallelism = 1

	for _, k := range []kind{local, linkless, projects} {
		for _, edit := range []string{"replace", "overwrite", "replace-and-kill"} {
			for point, more := 0, true; more; point++ {
				more = false
				t.Run(fmt.Sprint(k, "/", edit, "/", point), func(t *testing.T) { more = editAll(t, k, edit, point) })
			}
		}
	}
}

// editAll counts the operations from the record to the end of apply, and reports whether point is among them.
func editAll(t *testing.T, k kind, edit string, point int) bool {
	before := parseModel("d/large=" + filler + " d/a=1 d/gone=2")
	after := parseModel("d/a=3 d/large=new" + filler)
	c := &trial{T: t, site: newSite(t, k), states: []model{before, after}}
	j := c.start()

	var words []string
	j.setHook(func(op operation) error {
		if !j.isPending() || j.current.applied {
			return nil
		}

		point--
		if point < -1 && edit == "replace-and-kill" {
			return errCrashed
		}
		if point != -1 {
			return nil
		}

		for _, name := range []string{"d/large", "d/a", "d/gone"} {
			if isUnderWay(j.current, op, name) {
				continue
			}
			if edit != "overwrite" {
				must(t, ignoreMissing(os.Remove(c.site.join(name))))
			}
			f, err := os.OpenFile(c.site.join(name), os.O_WRONLY|os.O_CREATE, 0o644)
			must(t, err)
			_, err = f.WriteString("OWNER" + name)
			must(t, err, f.Close())
			words = append(words, "OWNER"+name)
		}
		return nil
	})

	_, err := commitAll(after, "", j)
	j.setHook(nil)
	if errors.Is(err, errCrashed) {
		c.expectEdits(words, after, c.site.recover().Conflicts)
	} else {
		must(t, err)
		c.expectEdits(words, after, nil)

		// The job must not have taken an edit for its own work.
		c.site.lasting = nil
		j.publish(parseModel("d/other=4"), "")
		c.expectEdits(words, nil, nil)
	}

	for name := range c.site.read() {
		if strings.HasPrefix(name, "d/.") {
			t.Errorf("%s is left", name)
		}
	}
	return len(words) > 0
}

func TestUndoReversesConflicts(t *testing.T) { testUndoConflicts(t, local) }

func testUndoConflicts(t *testing.T, k kind) {
	s := newSite(t, k)
	j := s.drain("job")
	j.publish(parseModel("a=1 gone=2"), "")
	must(t, s.write("a", "A", false), s.write("gone", "G", false), s.write("new", "N", false))
	j.publish(parseModel("a=3 new=4"), "set")

	undone, err := Undo(j.ctx, s.location, "set")
	must(t, err)
	s.expectFiles("a=A gone=G new=N")

	_, err = Undo(j.ctx, s.location, undone.Reverse)
	must(t, err)
	s.expectFiles("a=3 a~=A gone~=G new=4 new~=N")

	// An undo leads to the same state, whichever others have come before it.
	for range 2 {
		for range 2 {
			_, err = Undo(j.ctx, s.location, "set")
			must(t, err)
			s.expectFiles("a=A gone=G new=N")
		}
		_, err = Undo(j.ctx, s.location, undone.Reverse)
		must(t, err)
		s.expectFiles("a=3 a~=A gone~=G new=4 new~=N")
	}
}

// The job is killed after each change of a name, so a recovery must find the conflicts that it has not made itself.
func TestUndoReversesConflictsOfKilledJob(t *testing.T) {
	defer func(old int) { parallelism = old }(parallelism)
	parallelism = 1

	for _, k := range []kind{local, linkless} {
		for point := 1; undoConflictsAfterKill(t, k, point); point++ {
		}
	}
}

// undoConflictsAfterKill reports whether the commit changes that many names.
func undoConflictsAfterKill(t *testing.T, k kind, point int) (isKilled bool) {
	s := newSite(t, k)
	j := s.drain("job")
	j.publish(parseModel("a=1 d/sub/f=2 gone=3"), "")
	must(t, s.write("a", "A", false), s.write("d/sub/f", "F", false), s.write("gone", "G", false))
	want := s.read().listPaths()

	left := point
	j.setHook(func(op operation) error {
		if left == 0 {
			return errCrashed
		}
		changesName := op.to != "" || op.call == "PUT" || op.call == "DELETE"
		if changesName && j.isPending() && (!isInArea(op.path) || op.to != "" && !isInArea(op.to)) {
			left--
		}
		return nil
	})
	_, killErr := commitAll(parseModel("a=4"), "set", j)

	_, err := Undo(s.bind(&actor{}), s.location, "set")
	must(t, err)
	s.expectFiles("a=A d/sub/f=F gone=G")
	if got := s.read().listPaths(); !slices.Equal(got, want) {
		t.Fatalf("%s, change %d: the destination has %q, want %q", k, point, got, want)
	}
	return killErr != nil
}

func TestUndoRemovesConflictDirectories(t *testing.T) { testUndoConflictDirectories(t, local) }

// The job removes two directories in which the owner has edited files, so both get conflict names.
func testUndoConflictDirectories(t *testing.T, k kind) {
	s := newSite(t, k)
	j := s.drain("job")
	j.publish(parseModel("a=1 d/sub/f=2 e/f=3"), "")
	must(t, s.write("d/sub/f", "F", false), s.write("e/f", "G", false), s.write("e/mine", "M", false))
	j.publish(parseModel("a=4"), "set")
	conflicting := s.read().listPaths()

	undone, err := Undo(j.ctx, s.location, "set")
	must(t, err)
	s.expectFiles(".e~/mine=M a=1 d/sub/f=F e/f=G")
	for _, name := range s.read().listPaths() {
		if strings.HasPrefix(name, ".d.") {
			t.Errorf("the empty directory %s is left", name)
		}
	}

	_, err = Undo(j.ctx, s.location, undone.Reverse)
	must(t, err)
	if got := s.read().listPaths(); !slices.Equal(got, conflicting) {
		t.Errorf("after the reversal, the destination has %q, want %q", got, conflicting)
	}
}

// A restore that follows a recovery at once reads these times. MooseFS can still show it an outdated one, unless the
// recovery has set it.
func TestConflictDirectoriesKeepTheirMtimes(t *testing.T) {
	for _, next := range []string{"a=1", "a=1 d=4"} { // in the second, the directory is in the way of a file
		for point, isKilled := 1, true; isKilled; point++ {
			s := newSite(t, local)
			j := s.drain("job")
			j.publish(parseModel("a=1 d/f=2 d/sub/f=3"), "")

			want := posix.TimeOf(time.Unix(1_000_000_000, 0))
			must(t, s.write("d/sub/mine", "M", false), setMtime(s.join("d/sub"), want), setMtime(s.join("d"), want))

			left := point
			j.setHook(func(operation) error {
				if j.isPending() && !j.current.applied {
					left--
				}
				if left <= 0 {
					return errCrashed
				}
				return nil
			})
			_, err := commitAll(parseModel(next), "", j)
			isKilled = errors.Is(err, errCrashed)
			if isKilled {
				s.recover()
			} else {
				must(t, err)
			}

			// A job that was killed before its record has changed nothing.
			moved, _ := filepath.Glob(s.join(".d.benchfs-conflict-*")) // the pattern is valid
			if _, err := os.Lstat(s.join("d/f")); err == nil && len(moved) == 0 && isKilled {
				moved = []string{s.join("d")}
			}
			if len(moved) != 1 {
				t.Fatalf("%s, operation %d: the conflict directories are %q", next, point, moved)
			}
			for _, dir := range []string{moved[0], moved[0] + "/sub"} {
				info, err := os.Lstat(dir)
				must(t, err)
				if !info.ModTime().Equal(want.Time()) {
					t.Errorf("%s, operation %d: %s has the mtime %v", next, point, dir, info.ModTime())
				}
			}
		}
	}
}

func TestLinkIsReplacedWhileOldVersionsAreCopied(t *testing.T) {
	defer func(old int) { parallelism = old }(parallelism)
	parallelism = 1

	s := newSite(t, linkless)
	j := s.drain("job")
	before := parseModel("a=1 link=a")
	before["link"] = node{id: "symlink", mode: fs.ModeSymlink | 0o777, data: []byte("a")}
	j.publish(before, "")

	j.setHook(func(op operation) error {
		if op.call == "create" && strings.HasPrefix(op.path, setPrefix) && path.Base(op.path) == "a" {
			must(t, s.write("link", "edit", false))
		}
		return nil
	})
	j.publish(parseModel("a=2 link=3"), "set")
	s.expectFiles("a=2 link=3 link~=edit")
}

func TestUnreadableCopyInAnotherMountIsNoEdit(t *testing.T) {
	s := newSite(t, projects)
	j := s.drain("job")
	state := parseModel("d/f=1")
	state["d/f"] = node{id: "unreadable", data: []byte("1")}

	j.setHook(func(operation) error {
		if _, err := os.Lstat(s.join("d/f")); err == nil {
			return errCrashed
		}
		return nil
	})
	_, err := commitAll(state, "", j)
	expectError(t, err, errCrashed)

	s.recover()
	s.expect(state)
}
