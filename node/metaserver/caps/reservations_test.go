package caps

import (
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// The reader gets only the name, as for a setuid file, so nothing else leads the reservation to it.
func TestGrantEndsSweepOfName(t *testing.T) {
	f := newFixture(t)
	at := command.At{Dir: dir, Path: "old"}
	a := posix.Attr{Ino: file, Parent: dir, Nlink: 1}
	f.Reserve(author, command.At{Dir: dir, Path: "other"})
	f.PlanSweep(author, dir)
	f.Sweep(dir, []posix.Dirent{{Name: at.Path, Ino: file}}, []posix.Attr{a}, f.now)

	f.Grant(reader, file, wire.CapName, f.now)
	f.ConfirmName(reader, at)
	f.Reserve(author, at)
	f.ClearName(author, at, &a, true, f.now)
	f.expect(wire.Revocation{Ino: dir, Name: at.Path}, wire.Revocation{Ino: file, Take: wire.CapAttrs})
}

func TestLinkInFlightPreventsReservation(t *testing.T) {
	f := newFixture(t)
	at := command.At{Dir: dir, Path: "old"}
	a := &posix.Attr{Ino: file, Parent: dir, Nlink: 1}
	f.Reserve(author, at)

	end := f.BeginChange([]command.At{{Dir: file}})
	if _, ok := f.ClearName(author, at, a, true, f.now); ok {
		t.Error("the name was reserved during a link to its file")
	}
	end()
	f.ClearName(author, at, a, true, f.now)
	if name, _ := f.FindReservedName(file); name != at {
		t.Errorf("the file's reserved name = %v, want %v", name, at)
	}
}
