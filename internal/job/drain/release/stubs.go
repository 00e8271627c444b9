package release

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
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/stub"
	"github.com/benchfs/benchfs/rpc/wire"
)

// concurrentRequests bounds the checks of files that are in flight, well below a login's limit on descriptors.
const concurrentRequests = 16

// ErrRetry means that the round in progress cannot continue, but one with a new snapshot can.
var ErrRetry = errors.New("the round has to be repeated")

// Drain is a destination whose files stubs may name.
type Drain struct {
	Source    string // what stubs call it
	Location  store.Location
	Dest      *publish.Dest
	Planner   *plan.Planner     // knows the published copies of each file
	WrapError func(error) error // names the destination
}

// Stubs tracks and changes the stubs of one job. Locate may be called at any time, and FindHome while the planners do
// not change. The caller must serialize the other methods with each other and with changes of the planners.
type Stubs struct {
	volume     *volume.Volume
	drains     []*Drain
	checkOwner func(context.Context) error
	table      *stubTable // nil until it is needed, and after a change with an unknown outcome
}

// NewStubs makes no request. checkOwner must fail once another job or a successor has taken any of the drains.
func NewStubs(v *volume.Volume, drains []*Drain, checkOwner func(context.Context) error) *Stubs {
	return &Stubs{volume: v, drains: drains, checkOwner: checkOwner}
}

// Place is a file at the destination of a drain, as a stub names it. The zero value is none.
type Place struct {
	Drain *Drain
	publish.Name
}

// lostVersion is that of no file. A stub gets it when its copy is lost and the path is needed for something else.
const lostVersion = "lost"

// isDisplaced reports whether p is anything but a published file.
func (p Place) isDisplaced() bool { return publish.IsStashed(p.Path) || p.Version == lostVersion }

// NewStub returns the stub that names p.
func (p Place) NewStub() posix.Stub {
	return posix.Stub{Source: p.Drain.Source, Path: p.Path, Version: stage.NewStubVersion(p.Version, p.Sums)}
}

// Locate returns no place for a resident file, or for a source that is not one of the drains.
func (s *Stubs) Locate(named posix.Stub) Place {
	for _, d := range s.drains {
		if d.Source == named.Source {
			version, sums := stage.ParseStubVersion(named.Version)
			return Place{d, publish.Name{Path: named.Path, Version: version, Sums: sums}}
		}
	}
	return Place{}
}

// FindHome returns a published copy that the stub of a file may name, if there is one.
func (s *Stubs) FindHome(a *posix.Attr) Place {
	for _, d := range s.drains {
		for _, c := range d.Planner.ListCopies(a) {
			if d.Planner.IsHome(c.Path) && stage.FitsStub(d.Location, store.Escape(c.Path)) {
				return Place{d, publish.ConvertName(c)}
			}
		}
	}
	return Place{}
}

// stubTable has all live stubs that name the drains' destinations, since after the restore only [Stubs] makes any.
// It also has some whose files have been fetched or deleted since.
type stubTable struct {
	places    map[posix.Ino]Place
	published map[*Drain]*plan.PathIndex // the places that are not displaced
	displaced map[posix.Ino]bool         // the others
	garbage   map[*Drain]map[string]bool // stashed files that no stub names
}

func (t *stubTable) set(ino posix.Ino, p Place) {
	old := t.places[ino]
	delete(t.places, ino)
	delete(t.displaced, ino)
	if publish.IsStashed(old.Path) {
		t.garbage[old.Drain][old.Path] = true
	} else if old.Drain != nil && !old.isDisplaced() {
		t.published[old.Drain].Remove(old.Path, ino)
	}
	if p.Drain == nil {
		return
	}

	t.places[ino] = p
	delete(t.garbage[p.Drain], p.Path)
	if p.isDisplaced() {
		t.displaced[ino] = true
	} else {
		t.published[p.Drain].Add(p.Path, ino)
	}
}

// Load builds the table, unless it exists.
func (s *Stubs) Load(ctx context.Context) error {
	if s.table != nil {
		return nil
	}

	// A command of a predecessor, or one that has timed out, could otherwise take effect after the listing, and a
	// commit would destroy the file that it names.
	for _, d := range s.drains {
		if err := stub.LockSource(ctx, s.volume, d.Source); err != nil {
			return err
		}
	}

	// A successor takes the destinations before it locks the stubs. So either its lock is the later, or this fails.
	if err := s.checkOwner(ctx); err != nil {
		return err
	}

	t := &stubTable{
		places: map[posix.Ino]Place{}, published: map[*Drain]*plan.PathIndex{},
		displaced: map[posix.Ino]bool{}, garbage: map[*Drain]map[string]bool{},
	}
	for _, d := range s.drains {
		t.published[d] = &plan.PathIndex{}
		t.garbage[d] = map[string]bool{}
		stashed, err := d.Dest.ListStashed(ctx)
		if err != nil {
			return d.WrapError(err)
		}
		for _, name := range stashed {
			t.garbage[d][name] = true
		}

		files, err := stub.List(ctx, s.volume, d.Source)
		if err != nil {
			return err
		}
		for _, f := range files {
			t.set(f.Attr.Ino, s.Locate(f.Stub))
		}
	}
	s.table = t
	return nil
}

// refresh updates the table for these inodes, and returns those that are still in it.
func (s *Stubs) refresh(ctx context.Context, inos []posix.Ino) (live []wire.StubInfo, _ error) {
	files, err := stub.Find(ctx, s.volume, inos)
	if err != nil {
		return nil, err
	}

	for i, f := range files {
		var p Place
		if !f.Gone {
			p = s.Locate(f.Stub)
		}
		s.table.set(inos[i], p)
		if p.Drain != nil {
			live = append(live, f)
		}
	}
	return live, nil
}

// concludeChange takes the outcome of a command that changes the stubs of inos, and is otherwise like refresh.
func (s *Stubs) concludeChange(ctx context.Context, inos []posix.Ino, err error) (live []wire.StubInfo, _ error) {
	if err == nil {
		live, err = s.refresh(ctx, inos)
	}
	if err == nil {
		return live, nil
	}

	// The command may have taken effect, or may yet do so.
	s.table = nil
	if errors.Is(err, command.ErrSourceNotLocked) {
		err = fmt.Errorf("%w: %w", ErrRetry, err) // the next table tells an expired session from a successor
	}
	return nil, err
}

// redirect points the stub of each file to its place, unless that is zero or the file has been fetched meanwhile.
func (s *Stubs) redirect(ctx context.Context, files []wire.StubInfo, places []Place) error {
	var inos []posix.Ino
	var changes []command.Redirection
	for i, f := range files {
		if places[i].Drain != nil {
			inos = append(inos, f.Attr.Ino)
			changes = append(changes, command.Redirection{Ino: f.Attr.Ino, Old: f.Stub, New: places[i].NewStub()})
		}
	}

	_, err := stub.Redirect(ctx, s.volume, changes)
	_, err = s.concludeChange(ctx, inos, err)
	return err
}

// Release replaces the data of files by stubs, and returns those that are released now. It must follow [Stubs.Load].
func (s *Stubs) Release(ctx context.Context, changes []command.ReleaseFile) ([]wire.StubInfo, error) {
	var inos []posix.Ino
	for _, c := range changes {
		inos = append(inos, c.Ino)
	}

	_, err := stub.Release(ctx, s.volume, changes)
	return s.concludeChange(ctx, inos, err)
}
