package state

import (
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

func TestWriterReports(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	f := c.must(&command.Create{At: root("f"), Mode: 0o644, Write: true}).Attr
	if !f.Writing {
		t.Error("not Writing after create")
	}
	c.must(&command.OpenWrite{At: root("f")}) // a second handle
	a := c.report(command.WriteReport{Ino: f.Ino, End: 100, Blocks: 8, Mtime: 5_000_000, Close: true, Version: f.Version})
	if a.Size != 100 || a.Blocks != 8 || a.Mtime != 5_000_000 || a.Ctime != a.Mtime || !a.Writing {
		t.Errorf("after the first report: %+v", a)
	}
	a = c.report(command.WriteReport{Ino: f.Ino, End: 50, Blocks: 8, Close: true, Version: f.Version})
	if a.Size != 100 || a.Blocks != 16 || a.Writing {
		t.Errorf("after the last: %+v", a)
	}
	if late := c.report(command.WriteReport{Ino: f.Ino, End: 999}); late.Size != 0 || m.stat(t, f.Ino).Size != 100 {
		t.Error("report from a non-writer was applied")
	}
	if m.Bytes() != 100 {
		t.Errorf("Bytes = %d", m.Bytes())
	}
}

// TestDeadWriter checks that a file's size is reconciled after its writer's session has ended.
func TestDeadWriter(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	f := c.must(&command.Create{At: root("f"), Write: true}).Attr.Ino
	m.do(command.Header{}, &command.SessionEnd{Sessions: []uint64{c.Session}})
	stale := m.StaleFiles()
	if len(stale) != 1 || stale[0].Ino != f || stale[0].Layout != testLayout || !m.stat(t, f).Writing {
		t.Fatalf("StaleFiles = %+v", stale)
	}
	w := command.WriteReport{Ino: f, End: 70, Blocks: 8, Mtime: 1 << 40, Version: stale[0].Version - 1}
	m.do(command.Header{}, &command.ReportWrites{Files: []command.WriteReport{w}})
	if len(m.StaleFiles()) != 1 {
		t.Error("report with an outdated version was applied")
	}
	if _, ok := m.ReconciledAttr(&w); ok {
		t.Error("ReconciledAttr accepted an outdated version")
	}
	w.Version++
	a, ok := m.ReconciledAttr(&w)
	m.do(command.Header{}, &command.ReportWrites{Files: []command.WriteReport{w}})
	got := m.stat(t, f)
	if a.Writing, a.Version = false, got.Version; !ok || got != a || got.Size != 70 || got.Mtime != 1<<40 || len(m.StaleFiles()) != 0 {
		t.Errorf("after reconciliation: %+v, want %+v", got, a)
	}
}

func TestOpenUnlinkedFile(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	f := c.must(&command.Create{At: root("f"), Write: true}).Attr
	c.must(&command.Unlink{At: root("f")})
	neverOpen := func(posix.Ino) bool { return false }
	if g := m.CollectableOrphans(9, neverOpen); len(g) != 0 || m.stat(t, f.Ino).Nlink != 0 {
		t.Errorf("collectable while open for writing: %+v", g)
	}
	m.do(command.Header{}, &command.PurgeInodes{Inos: []posix.Ino{f.Ino}})
	c.must(&command.OpenWrite{At: command.At{Dir: f.Ino}})
	c.report(command.WriteReport{Ino: f.Ino, End: 9, Close: true, Version: f.Version})
	c.report(command.WriteReport{Ino: f.Ino, Close: true})
	if g := m.CollectableOrphans(9, func(ino posix.Ino) bool { return ino == f.Ino }); len(g) != 0 {
		t.Errorf("collectable while open for reading: %+v", g)
	}
	if g := m.CollectableOrphans(9, neverOpen); len(g) != 1 || g[0] != (Orphan{f.Ino, true}) {
		t.Errorf("CollectableOrphans = %+v", g)
	}
	if r := c.do(&command.OpenWrite{At: command.At{Dir: f.Ino}}); r.Errno != syscall.ESTALE {
		t.Errorf("open of an unreferenced orphan = %v, want ESTALE", r.Errno)
	}
	if r := c.do(&command.Link{Old: command.At{Dir: f.Ino}, New: root("g")}); r.Errno != syscall.ENOENT {
		t.Errorf("link to a deleted file: %v", r.Errno)
	}
	c.must(&command.OpenWrite{At: command.At{Dir: f.Ino}, Held: true})
	c.report(command.WriteReport{Ino: f.Ino, Close: true})
	m.do(command.Header{}, &command.PurgeInodes{Inos: []posix.Ino{f.Ino}})
	if m.Inodes() != 1 || m.Bytes() != 0 || m.poolInodes != [placement.MaxReplicas]int{} {
		t.Errorf("%d inodes, %d bytes, %d with data", m.Inodes(), m.Bytes(), m.poolInodes)
	}
}

func TestTmpfile(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	create := func(exclusive bool) command.At {
		return command.At{Dir: c.must(&command.Create{At: command.At{Dir: posix.RootIno}, Mode: 0o600, Tmpfile: true, Exclusive: exclusive, Write: true}).Attr.Ino}
	}
	f := create(true)
	if r := c.do(&command.Link{Old: f, New: root("f")}); r.Errno != syscall.ENOENT {
		t.Errorf("link to an O_TMPFILE|O_EXCL file = %v, want ENOENT", r.Errno)
	}
	c.report(command.WriteReport{Ino: f.Dir, Close: true})
	f = create(false)
	c.report(command.WriteReport{Ino: f.Dir, Close: true})
	if r := c.do(&command.Link{Old: f, New: root("f")}); r.Errno != syscall.ENOENT {
		t.Errorf("link to a closed O_TMPFILE file = %v, want ENOENT", r.Errno)
	}
	f = create(false)
	c.must(&command.Link{Old: f, New: root("f")})
	c.report(command.WriteReport{Ino: f.Dir, Close: true})
	if g := m.CollectableOrphans(9, func(posix.Ino) bool { return false }); len(g) != 2 || m.stat(t, f.Dir).Nlink != 1 {
		t.Errorf("CollectableOrphans = %+v", g)
	}
	if r := c.do(&command.Create{At: root("f"), Tmpfile: true, Write: true}); r.Errno != syscall.ENOTDIR {
		t.Errorf("O_TMPFILE in a regular file = %v, want ENOTDIR", r.Errno)
	}
}

func TestTruncate(t *testing.T) {
	size := func(n int64) *command.SetAttr { return &command.SetAttr{At: root("f"), Mask: command.SetSize, Size: n} }
	m := newMachine()
	c := newClient(t, m)
	f := c.must(&command.Create{At: root("f"), Write: true}).Attr
	if r := c.must(&command.SetAttr{At: root("f"), Mask: command.SetSize, Size: 1000, Handle: true}); r.TruncatePending {
		t.Error("truncation pending for a file without data")
	}
	c.report(command.WriteReport{Ino: f.Ino, End: 5000, Blocks: 16, Close: true, Version: f.Version})
	if r := c.must(size(6000)); r.TruncatePending {
		t.Error("truncation pending after extending the file")
	}
	if r := c.must(size(100)); !r.TruncatePending || r.Attr.Blocks != 8 {
		t.Errorf("no truncation pending after shrinking the file: %+v", r)
	}
	c.must(size(50))
	if r := c.must(size(70)); !r.TruncatePending {
		t.Error("result does not report the earlier pending truncation")
	}
	if all, one := m.PendingTruncations(), (Truncation{f.Ino, 50, testLayout}); len(all) != 1 || all[0] != one {
		t.Errorf("PendingTruncations = %+v, want %+v", all, one)
	}
	m.do(command.Header{}, &command.FinishTruncate{Ino: f.Ino, Size: 100})
	if _, ok := m.PendingTruncation(f.Ino); !ok {
		t.Error("finishing the truncation to 100 bytes cleared the one to 50")
	}
	m.do(command.Header{}, &command.FinishTruncate{Ino: f.Ino, Size: 50})
	if _, ok := m.PendingTruncation(f.Ino); ok || m.stat(t, f.Ino).Size != 70 {
		t.Error("truncation did not finish")
	}
}

// TestTruncateUnderWriter covers writes that precede a truncation but are reported after it.
func TestTruncateUnderWriter(t *testing.T) {
	m := newMachine()
	writer, other := newClient(t, m), newClient(t, m)
	f := writer.must(&command.Create{At: root("f"), Mode: 0o666, Write: true}).Attr
	r := other.must(&command.OpenWrite{At: root("f"), Truncate: true})
	if !r.TruncatePending {
		t.Error("no truncation pending despite an open writer")
	}
	w := command.WriteReport{Ino: f.Ino, End: 5000, Blocks: 16, Mtime: 1 << 40, Version: f.Version}
	if a := writer.report(w); a.Size != 0 || a.Blocks != 0 || len(m.StaleFiles()) != 0 {
		t.Errorf("outdated report was applied, or reconciliation precedes the truncation: %+v", a)
	}
	if m.do(command.Header{}, &command.FinishTruncate{Ino: f.Ino}); len(m.StaleFiles()) != 1 {
		t.Error("size is not stale after the truncation")
	}
	w.Version = r.Attr.Version
	if a := writer.report(w); a.Size != 5000 {
		t.Errorf("a report of writes after the truncation: %+v", a)
	}
}

// TestTruncateWithHoles checks that a truncated sparse file gets its block count from the targets.
func TestTruncateWithHoles(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	f := c.must(&command.Create{At: root("f"), Write: true}).Attr
	c.report(command.WriteReport{Ino: f.Ino, End: 1 << 20, Blocks: 16, Close: true, Version: f.Version})
	a := c.must(&command.SetAttr{At: root("f"), Mask: command.SetSize, Size: 8192}).Attr
	m.do(command.Header{}, &command.FinishTruncate{Ino: f.Ino, Size: 8192})
	stale := m.StaleFiles()
	if len(stale) != 1 || a.Size != 8192 {
		t.Fatalf("StaleFiles = %+v, attr %+v", stale, a)
	}
	m.do(command.Header{}, &command.ReportWrites{Files: []command.WriteReport{{Ino: f.Ino, End: 4096, Blocks: 8, Mtime: 1 << 40, Version: stale[0].Version}}})
	if got := m.stat(t, f.Ino); got.Size != 8192 || got.Blocks != 8 || got.Mtime != a.Mtime || got.Writing {
		t.Errorf("after reconciliation: %+v", got)
	}
}

func TestTimesUnderWriter(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	f := c.must(&command.Create{At: root("f"), Write: true}).Attr
	set := c.must(&command.SetAttr{At: root("f"), Mask: command.SetMtime, Mtime: 77}).Attr
	w := command.WriteReport{Ino: f.Ino, End: 1, Mtime: 1 << 40, Version: f.Version}
	if a := c.report(w); a.Mtime != 77 {
		t.Errorf("a write before utimensat has moved mtime to %d", a.Mtime)
	}
	w.Version = set.Version
	if a := c.report(w); a.Mtime != 1<<40 {
		t.Errorf("a write after utimensat has left mtime at %d", a.Mtime)
	}
	far := c.must(&command.SetAttr{At: root("f"), Mask: command.SetMtime, Mtime: 1 << 60}).Attr
	w.Version, w.Mtime = far.Version, 1<<41
	if a := c.report(w); a.Mtime != 1<<41 {
		t.Errorf("a write has left mtime in the future, at %d", a.Mtime)
	}
}

func TestAppend(t *testing.T) {
	m := newMachine()
	a, b := newClient(t, m), newClient(t, m)
	f := a.must(&command.Create{At: root("f"), Mode: 0o666, Write: true, Append: true}).Attr.Ino
	if r := b.do(&command.ReserveAppend{Ino: f, Bytes: 1}); r.Errno != syscall.EBADF {
		t.Errorf("reserve without a handle: %v", r.Errno)
	}
	b.must(&command.OpenWrite{At: root("f"), Append: true})
	for i, c := range []*client{a, b, a} {
		if r := c.must(&command.ReserveAppend{Ino: f, Bytes: 10}); r.Offset != int64(i)*10 || r.Attr.Size != r.Offset+10 {
			t.Errorf("append %d: %+v", i, r)
		}
	}
	if w := m.Writers(f); len(w) != 2 || w[0].NonAppend || w[1].NonAppend {
		t.Errorf("writers: %+v", w)
	}
	b.must(&command.OpenWrite{At: root("f")})
	if w := m.Writers(f); !w[1].NonAppend {
		t.Errorf("writers: %+v", w)
	}
	if r := a.must(&command.ReserveAppend{Ino: f, Bytes: 10, End: 500}); r.Offset != 500 {
		t.Errorf("append after unreported data: offset %d, want 500", r.Offset)
	}
	if r := a.do(&command.ReserveAppend{Ino: f, Bytes: posix.FileSizeMax}); r.Errno != syscall.EFBIG {
		t.Errorf("append beyond the largest size: %v", r.Errno)
	}
}

func TestWriteClearsSetuid(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	f := c.must(&command.Create{At: root("f"), Mode: 0o6777, Write: true}).Attr.Ino
	c.must(&command.SetXattr{At: root("f"), Name: posix.XattrCapability, Value: []byte("x")})
	kill := &command.SetAttr{At: command.At{Dir: f}, Mask: command.SetKillPriv, Handle: true}
	if a := c.must(kill).Attr; a.Mode.Perm() != 0o6777 {
		t.Errorf("root's write: mode %#o", a.Mode)
	}
	if _, e := m.GetXattr(root("f"), false, &posix.Cred{}, posix.XattrCapability); e != syscall.ENODATA {
		t.Errorf("capabilities after a write: %v, want ENODATA", e)
	}
	c.Cred.UID = 1
	if a := c.must(kill).Attr; a.Mode.Perm() != 0o777 {
		t.Errorf("unprivileged write: mode %#o", a.Mode)
	}
}

func TestReadSetsAtime(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	before := c.must(&command.Create{At: root("f"), Mode: 0o644}).Attr
	c.Cred.UID = 1
	after := c.must(&command.SetAttr{At: root("f"), Mask: command.SetAtimeNow, Handle: true}).Attr
	if after.Atime <= before.Atime || after.Ctime != before.Ctime || after.Mtime != before.Mtime {
		t.Errorf("before %+v, after %+v", before, after)
	}
}

// TestMayHaveDataPastEOF closes a file with an unknown block count. Appends must not trust its size
// until it is reconciled.
func TestMayHaveDataPastEOF(t *testing.T) {
	m := newMachine()
	h := command.Header{Session: m.do(command.Header{}, &command.SessionOpen{}).Session}
	ino := m.do(h, &command.Create{At: root("f"), Mode: 0o644, Write: true}).Attr.Ino
	if !m.MayHaveDataPastEOF(ino) {
		t.Error("false while open for writing")
	}
	m.do(h, &command.ReportWrites{Files: []command.WriteReport{{Ino: ino, End: 9, Blocks: -1, Mtime: 1, Close: true}}})
	if !m.MayHaveDataPastEOF(ino) {
		t.Error("false while the size is stale")
	}
	m.do(command.Header{}, &command.ReportWrites{Files: []command.WriteReport{{Ino: ino, End: 9, Blocks: 8, Mtime: 1}}})
	if m.MayHaveDataPastEOF(ino) {
		t.Error("true after reconciliation")
	}
}
