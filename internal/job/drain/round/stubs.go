package round

import (
	"context"
	"errors"
	"fmt"

	"github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/stub"
	"github.com/benchfs/benchfs/rpc/wire"
)

// place is a file at the destination of a drain, as a stub names it. The zero value is none.
type place struct {
	drain *output
	publish.Name
}

// lostVersion is that of no file. A stub gets it when its copy is lost and the path is needed for something else.
const lostVersion = "lost"

// isDisplaced reports whether p is anything but a published file.
func (p place) isDisplaced() bool { return publish.IsStashed(p.Path) || p.Version == lostVersion }

func (p place) newStub() posix.Stub {
	return posix.Stub{Source: p.drain.source, Path: p.Path, Version: stage.NewStubVersion(p.Version, p.Sums)}
}

// locateStub returns no place for a resident file, or for a source that is not one of the drains.
func (e *Engine) locateStub(s posix.Stub) place {
	for _, o := range e.drains {
		if o.source == s.Source {
			version, sums := stage.ParseStubVersion(s.Version)
			return place{o, publish.Name{Path: s.Path, Version: version, Sums: sums}}
		}
	}
	return place{}
}

// findHome returns a published copy that the stub of a file may name, if there is one.
func (e *Engine) findHome(a *posix.Attr) place {
	for _, o := range e.drains {
		for _, c := range o.planner.ListCopies(a) {
			if o.planner.IsHome(c.Path) && stage.FitsStub(o.location, store.Escape(c.Path)) {
				return place{o, convertName(c)}
			}
		}
	}
	return place{}
}

// stubTable has all live stubs that name the drains' destinations, since after the restore only the engine makes any.
// It also has some whose files have been fetched or deleted since.
type stubTable struct {
	places    map[posix.Ino]place
	published map[*output]*plan.PathIndex // the places that are not displaced
	displaced map[posix.Ino]bool          // the others
	garbage   map[*output]map[string]bool // stashed files that no stub names
}

func (t *stubTable) set(ino posix.Ino, p place) {
	old := t.places[ino]
	delete(t.places, ino)
	delete(t.displaced, ino)
	if publish.IsStashed(old.Path) {
		t.garbage[old.drain][old.Path] = true
	} else if old.drain != nil && !old.isDisplaced() {
		t.published[old.drain].Remove(old.Path, ino)
	}
	if p.drain == nil {
		return
	}

	t.places[ino] = p
	delete(t.garbage[p.drain], p.Path)
	if p.isDisplaced() {
		t.displaced[ino] = true
	} else {
		t.published[p.drain].Add(p.Path, ino)
	}
}

// loadStubs builds e.stubs, unless it exists.
func (e *Engine) loadStubs(ctx context.Context) error {
	if e.stubs != nil {
		return nil
	}

	// A command of a predecessor, or one that has timed out, could otherwise take effect after the listing, and a
	// commit would destroy the file that it names.
	for _, o := range e.drains {
		if err := stub.LockSource(ctx, e.volume, o.source); err != nil {
			return err
		}
	}

	// A successor takes the destinations before it locks the stubs. So either its lock is the later, or this fails.
	if err := e.CheckOwner(ctx); err != nil {
		return err
	}

	t := &stubTable{
		places: map[posix.Ino]place{}, published: map[*output]*plan.PathIndex{},
		displaced: map[posix.Ino]bool{}, garbage: map[*output]map[string]bool{},
	}
	for _, o := range e.drains {
		t.published[o] = &plan.PathIndex{}
		t.garbage[o] = map[string]bool{}
		stashed, err := o.dest.ListStashed(ctx)
		if err != nil {
			return o.wrapError(err)
		}
		for _, name := range stashed {
			t.garbage[o][name] = true
		}

		files, err := stub.List(ctx, e.volume, o.source)
		if err != nil {
			return err
		}
		for _, f := range files {
			t.set(f.Attr.Ino, e.locateStub(f.Stub))
		}
	}
	e.stubs = t
	return nil
}

// refreshStubs updates the table for these inodes, and returns those that are still in it.
func (e *Engine) refreshStubs(ctx context.Context, inos []posix.Ino) (live []wire.StubInfo, _ error) {
	files, err := stub.Find(ctx, e.volume, inos)
	if err != nil {
		return nil, err
	}

	for i, f := range files {
		var p place
		if !f.Gone {
			p = e.locateStub(f.Stub)
		}
		e.stubs.set(inos[i], p)
		if p.drain != nil {
			live = append(live, f)
		}
	}
	return live, nil
}

// concludeChange takes the outcome of a command that changes the stubs of inos, and is otherwise like refreshStubs.
func (e *Engine) concludeChange(ctx context.Context, inos []posix.Ino, err error) (live []wire.StubInfo, _ error) {
	if err == nil {
		live, err = e.refreshStubs(ctx, inos)
	}
	if err == nil {
		return live, nil
	}

	// The command may have taken effect, or may yet do so.
	e.stubs = nil
	if errors.Is(err, command.ErrSourceNotLocked) {
		err = fmt.Errorf("%w: %w", ErrRetry, err) // the next table tells an expired session from a successor
	}
	return nil, err
}

// redirect points the stub of each file to its place, unless that is zero or the file has been fetched meanwhile.
func (e *Engine) redirect(ctx context.Context, files []wire.StubInfo, places []place) error {
	var inos []posix.Ino
	var changes []command.Redirection
	for i, f := range files {
		if places[i].drain != nil {
			inos = append(inos, f.Attr.Ino)
			changes = append(changes, command.Redirection{Ino: f.Attr.Ino, Old: f.Stub, New: places[i].newStub()})
		}
	}

	_, err := stub.Redirect(ctx, e.volume, changes)
	_, err = e.concludeChange(ctx, inos, err)
	return err
}
