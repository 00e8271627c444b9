package caps

import (
	"testing"

	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// A mount that knows a file only from a listing, and has been idle since, may still have it open.
func TestReplaceWakesIdleMount(t *testing.T) {
	f := newFixture(t)
	a := &posix.Attr{Ino: 20, Parent: 10, Version: f.version}
	f.Grant(reader, a.Parent, wire.CapChildren, f.now)
	f.Cover(reader, a.Parent, f.version)
	f.now = f.now.Add(10 * lease)
	woken, _ := f.BeginWait(reader, 0, f.now)

	waits, _ := f.BeginReplace(a, f.now)
	if len(waits) != 1 || !periodic.IsClosed(woken) || !f.IsReplacing(a.Ino) {
		t.Fatalf("waits for %d revocations; woken: %v", len(waits), periodic.IsClosed(woken))
	}
	inos := []posix.Ino{a.Ino}
	f.UpdateOpens(&wire.KeepAliveRequest{Session: reader, Opened: inos, Writable: inos, OpenSeq: 1}, f.now)
	f.expect(wire.Revocation{Ino: a.Ino, Take: wire.CapRead})
	if !f.HasWritableOpen(a.Ino) {
		t.Error("the writable open was not recorded")
	}

	f.EndReplace(a.Ino)
	f.UpdateOpens(&wire.KeepAliveRequest{Session: reader, Closed: inos, OpenSeq: 2}, f.now)
	if f.HasWritableOpen(a.Ino) || f.IsReplacing(a.Ino) {
		t.Error("the file is still marked")
	}
}
