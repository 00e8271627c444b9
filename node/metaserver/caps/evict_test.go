package caps

import (
	"runtime"
	"testing"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// A mount that keeps needing more loses a little at a time, and never finds the table full. A small one loses nothing.
func TestEvictionIsGradual(t *testing.T) {
	f := newFixture(t)
	f.limit = 8000
	f.Grant(author, file, wire.CapAttrs, f.now)
	f.Open(reader, 1, file, true, f.now)
	for i := range 5 * f.limit {
		if f.Grant(reader, posix.Ino(i+1), wire.CapCache, f.now) == 0 {
			t.Fatalf("grant %d was refused", i)
		}
		if i%200 == 0 {
			f.Maintain(f.now)
			f.Maintain(f.now)
			f.drain()
		}
		if i > f.limit && f.Len() < f.limit*2/3 {
			t.Fatalf("only %d holdings are left after %d grants", f.Len(), i)
		}
	}
	if evicted, _ := f.TakeUsage(); evicted+f.Len() != 5*f.limit+1 {
		t.Errorf("%d were evicted, and %d are left", evicted, f.Len())
	}
	if len(f.Receive(author, 0, f.now)) > 0 || !f.MayBeOpen(file, 0, 0) {
		t.Error("the small mount was asked to evict, or an open was evicted")
	}
}

func TestEvictionUnderWay(t *testing.T) {
	f := newFixture(t)
	f.limit = 8
	for i := range posix.Ino(9) {
		f.Grant(reader, file+i, wire.CapAttrs, f.now)
	}
	f.Maintain(f.now)
	if f.change(write) != 1 {
		t.Error("a change does not wait for the mount")
	}
	f.Grant(reader, file, wire.CapAttrs, f.now)
	f.expect(wire.Revocation{Take: wire.CapCache, First: 1, Last: file + 1}, takeRead)
	if evicted, refused := f.TakeUsage(); evicted != 1 || refused != 1 || f.change(write) != 1 {
		t.Errorf("evicted %d and refused %d, want one each, and the later grant to stay", evicted, refused)
	}
}

func TestBytesPerHolding(t *testing.T) {
	const holdings = 512 * 200
	measure := func() int {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int(m.HeapAlloc)
	}
	for _, mounts := range []uint64{1, 512} {
		f := newFixture(t)
		before := measure()
		for session := range mounts {
			f.Renew(session, 0, f.now)
			for ino := range posix.Ino(holdings / mounts) {
				f.Grant(session, ino+1, wire.CapCache, f.now)
				f.Cover(session, ino+1, f.version)
			}
		}
		bytes := (measure() - before) / f.Len()
		t.Logf("%d bytes per capability on directories that %d mounts have listed", bytes, mounts)
		if bytes > holdingBytes {
			t.Errorf("want at most %d", holdingBytes)
		}
	}
}
