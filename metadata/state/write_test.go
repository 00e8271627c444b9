package state

import (
	"bytes"
	"slices"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

func TestWriterReports(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	f := c.must(&command.Create{At: root("f"), Mode: 0o644, Write: true}).Attr
	if !f.Writing {
		t.Error("not Writing after create")
	}
	c.must(&command.OpenWrite{At: root("f")}) // a second handle
	a := c.report(command.WriteReport{
		Ino: f.Ino, Modified: true, End: 100, Blocks: 8, Mtime: 5_000_000, Closes: 1, Version: f.Version,
	})
	if a.Size != 100 || a.Blocks != 8 || a.Mtime != 5_000_000 || a.Ctime != a.Mtime || !a.Writing {
		t.Errorf("after the first report: %+v", a)
	}
	a = c.report(command.WriteReport{Ino: f.Ino, Modified: true, End: 50, Blocks: 16, Closes: 1, Version: f.Version})
	if a.Size != 100 || a.Blocks != 16 || a.Writing {
		t.Errorf("after the last: %+v", a)
	}
	if late := c.report(command.WriteReport{Ino: f.Ino, Modified: true, End: 999}); late.Size != 100 {
		t.Error("report from a non-writer was applied")
	}
	if m.Bytes() != 100 {
		t.Errorf("Bytes = %d", m.Bytes())
	}
}

// finishFence completes the pending fence of ino, as if the targets had data up to end.
func (m *machine) finishFence(ino posix.Ino, end int64) {
	m.do(command.Header{}, &command.FinishFence{
		Ino: ino, Generation: m.FileStatus(ino).Attr.Generation, Epoch: m.Map().Epoch, End: end, Mtime: 1 << 40,
	})
}

// wantBlocked checks that cmd has to wait for a recall or a fence.
func (c *client) wantBlocked(t *testing.T, cmd command.Command) {
	t.Helper()
	if r := c.do(cmd); r.Errno != ErrDelegated {
		t.Errorf("%T%+v = %v, want ErrDelegated", cmd, cmd, r.Errno)
	}
}

// The chunks after the end of the log may belong to the node that was lost with the writer.
func TestFenceOfSharedLogEndsWithItsLastChunk(t *testing.T) {
	m := newMachine()
	dead, other := newClient(t, m), newClient(t, m)
	r := dead.must(&command.Create{At: root("log"), Write: true})
	f, chunk := r.Attr.Ino, int64(r.Layout.ChunkBytes)
	other.must(&command.OpenWrite{At: root("log")})
	dead.must(&command.AcquireWrite{Ino: f, End: chunk + 10, Append: 20})
	m.do(command.Header{}, &command.SessionEnd{Sessions: []uint64{dead.Session}})
	if end := m.FileStatus(f).Fence.End; end != 2*chunk {
		t.Errorf("the fence ends at %d, want %d", end, 2*chunk)
	}
}

func TestDeadWriter(t *testing.T) {
	m := newMachine()
	dead, next := newClient(t, m), newClient(t, m)
	r := dead.must(&command.Create{At: root("f"), Write: true})
	f := r.Attr.Ino
	m.do(command.Header{}, &command.SessionEnd{Sessions: []uint64{dead.Session}})
	data, _ := m.DataState(f)
	fencing := data.MinToken
	if st := m.FileStatus(f); !st.Recover || st.Fence.End != r.Grant.Limit || !st.Attr.Writing ||
		fencing <= r.Grant.Generation {
		t.Fatalf("after the session's end: %+v, token %d", st, fencing)
	}
	if g := next.must(&command.OpenWrite{At: root("f")}).Grant; g.ID != 0 {
		t.Errorf("granted before recovery: %+v", g)
	}
	m.do(command.Header{}, &command.FinishFence{Ino: f, Generation: r.Grant.Generation, End: 999})
	next.wantBlocked(t, &command.AcquireWrite{Ino: f, Append: 1})
	m.finishFence(f, 70)
	if r := next.must(&command.AcquireWrite{Ino: f, Append: 1}); r.Grant.Size != 70 || r.Attr.Mtime != 1<<40 ||
		r.Grant.Generation <= fencing {
		t.Errorf("after recovery: %+v", r)
	}
}

func TestRecoveredMtime(t *testing.T) {
	const past = posix.Time(5)
	setMtime := &command.SetAttr{At: root("f"), Mask: command.SetMtime, Mtime: past}
	chmod := &command.SetAttr{At: root("f"), Mask: command.SetMode, Mode: 0o600}
	for _, tt := range []struct {
		name          string
		before, after command.Command // the writer's death, and both after its write
		wantPast      bool
	}{
		{name: "chmod", before: chmod},
		{name: "rename", before: &command.Rename{Old: root("f"), New: root("g")}},
		{name: "link", before: &command.Link{Old: root("f"), New: root("g")}},
		{name: "chmod during recovery", after: chmod},
		{name: "utimensat", before: setMtime, wantPast: true},
		{name: "utimensat during recovery", after: setMtime, wantPast: true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			m := newMachine()
			dead, other := newClient(t, m), newClient(t, m)
			f := dead.must(&command.Create{At: root("f"), Write: true}).Attr.Ino
			want := dead.must(setMtime).Attr.Ctime + 1
			finish := &command.FinishFence{Ino: f, End: 1, Mtime: want}
			if tt.before != nil {
				dead.must(tt.before)
			}
			m.do(command.Header{}, &command.SessionEnd{Sessions: []uint64{dead.Session}})
			if tt.after != nil {
				other.must(tt.after)
			}
			finish.Generation = m.stat(t, f).Generation
			m.do(command.Header{}, finish)
			if tt.wantPast {
				want = past
			}
			if a := m.stat(t, f); a.Mtime != want || a.Size != 1 {
				t.Errorf("mtime %d, size %d; want %d, 1", a.Mtime, a.Size, want)
			}
		})
	}
}

// A pass reaches the garbage behind any number of open files, and examines a bounded number at a time.
func TestOrphanPages(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	for i := range 10 {
		c.must(&command.Create{At: root("f"), Write: i < 7})
		c.must(&command.Unlink{At: root("f")})
	}
	var pages [][2]int
	for from := posix.RootIno; from != 0; {
		p := m.CollectableOrphans(from, 4, func(*posix.Attr) bool { return false })
		from, pages = p.Next, append(pages, [2]int{p.Skipped, len(p.Garbage)})
	}
	if want := [][2]int{{4, 0}, {3, 1}, {0, 2}}; !slices.Equal(pages, want) {
		t.Errorf("skipped and collectable files per page = %v, want %v", pages, want)
	}
}

func TestOpenUnlinkedFile(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	f := c.must(&command.Create{At: root("f"), Write: true}).Attr
	c.must(&command.Unlink{At: root("f")})
	neverOpen := func(*posix.Attr) bool { return false }
	if g := m.CollectableOrphans(0, 9, neverOpen).Garbage; len(g) != 0 || m.stat(t, f.Ino).Nlink != 0 {
		t.Errorf("collectable while open for writing: %+v", g)
	}
	m.do(command.Header{}, &command.PurgeInodes{Inos: []posix.Ino{f.Ino}})
	c.must(&command.OpenWrite{At: command.At{Dir: f.Ino}})
	c.report(command.WriteReport{Ino: f.Ino, Modified: true, End: 9, Closes: 1, Version: f.Version})
	c.report(command.WriteReport{Ino: f.Ino, Closes: 1})
	if g := m.CollectableOrphans(0, 9, func(a *posix.Attr) bool { return a.Ino == f.Ino }).Garbage; len(g) != 0 {
		t.Errorf("collectable while open for reading: %+v", g)
	}
	if g := m.CollectableOrphans(0, 9, neverOpen).Garbage; len(g) != 1 ||
		g[0] != (placement.Span{Ino: f.Ino, Layout: testLayout, End: int64(testLayout.ChunkBytes)}) {
		t.Errorf("CollectableOrphans = %+v", g)
	}
	if r := c.do(&command.OpenWrite{At: command.At{Dir: f.Ino}}); r.Errno != syscall.ESTALE {
		t.Errorf("open of an unreferenced orphan = %v, want ESTALE", r.Errno)
	}
	if r := c.do(&command.Link{Old: command.At{Dir: f.Ino}, New: root("g")}); r.Errno != syscall.ENOENT {
		t.Errorf("link to a deleted file: %v", r.Errno)
	}
	c.must(&command.OpenWrite{At: command.At{Dir: f.Ino}, Held: true})
	c.report(command.WriteReport{Ino: f.Ino, Closes: 1})
	m.do(command.Header{}, &command.PurgeInodes{Inos: []posix.Ino{f.Ino}})
	if m.Inodes() != 1 || m.Bytes() != 0 || m.data().poolInodes != [placement.MaxReplicas]int{} {
		t.Errorf("%d inodes, %d bytes, %d with data", m.Inodes(), m.Bytes(), m.data().poolInodes)
	}
}

func TestTmpfile(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	create := func(exclusive bool) command.At {
		return command.At{
			Dir: c.must(&command.Create{
				At: command.At{Dir: posix.RootIno}, Mode: 0o600, Tmpfile: true, Exclusive: exclusive, Write: true,
			}).Attr.Ino,
		}
	}
	f := create(true)
	if r := c.do(&command.Link{Old: f, New: root("f")}); r.Errno != syscall.ENOENT {
		t.Errorf("link to an O_TMPFILE|O_EXCL file = %v, want ENOENT", r.Errno)
	}
	c.report(command.WriteReport{Ino: f.Dir, Closes: 1})
	f = create(false)
	c.report(command.WriteReport{Ino: f.Dir, Closes: 1})
	if r := c.do(&command.Link{Old: f, New: root("f")}); r.Errno != syscall.ENOENT {
		t.Errorf("link to a closed O_TMPFILE file = %v, want ENOENT", r.Errno)
	}
	f = create(false)
	c.must(&command.Link{Old: f, New: root("f")})
	c.report(command.WriteReport{Ino: f.Dir, Closes: 1})
	if g := m.CollectableOrphans(0, 9, func(*posix.Attr) bool { return false }).
		Garbage; len(g) != 2 || m.stat(t, f.Dir).Nlink != 1 {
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
	f := c.must(&command.Create{At: root("f"), Write: true}).Attr.Ino
	c.wantBlocked(t, size(0))
	c.report(command.WriteReport{Ino: f, Modified: true, End: 5000, Blocks: 16, Closes: 1})
	if r := c.must(size(6000)); r.FencePending {
		t.Error("fence pending after extending the file")
	}
	if r := c.must(size(100)); !r.FencePending || r.Attr.Blocks != 8 {
		t.Errorf("no fence pending after shrinking the file: %+v", r)
	}
	c.wantBlocked(t, size(6000)) // it would expose the truncated data
	m.finishFence(f, 5000)
	if a := m.stat(t, f); a.Size != 100 || a.Writing || len(m.PendingFences()) != 0 {
		t.Errorf("after the fence: %+v", a)
	}
}

// reopenWithTruncation gives a new file size bytes, closes it, and opens it with O_TRUNC.
func (c *client) reopenWithTruncation(name string, size int64) command.Result {
	f := c.must(&command.Create{At: root(name), Write: true}).Attr.Ino
	c.report(command.WriteReport{Ino: f, Modified: true, End: size, Closes: 1})
	return c.must(&command.OpenWrite{At: root(name), Truncate: true})
}

func TestDeferredFence(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	r := c.reopenWithTruncation("f", 5000)
	f := r.Attr.Ino
	if st := m.FileStatus(f); !st.Deferred || !command.IsEmptying(r.Grant.Generation) {
		t.Fatalf("the fence is not deferred: %+v", st)
	}

	// Both would expose old data.
	c.wantBlocked(t, &command.AcquireWrite{Ino: f, End: 2 * r.Grant.Limit})
	c.wantBlocked(t, &command.SetAttr{At: root("f"), Mask: command.SetSize, Size: 100})

	before := c.report(command.WriteReport{Ino: f, Generation: r.Grant.Generation, Modified: true, End: 70})
	m.finishFence(f, 5000)
	if a := m.stat(t, f); a.Size != 70 || a.DataVersion != before.DataVersion || m.HasFence(f) {
		t.Errorf("after the fence: %+v", a)
	}

	large := c.reopenWithTruncation("large", r.Grant.Limit+1)
	if st := m.FileStatus(large.Attr.Ino); st.Fence == nil || st.Deferred {
		t.Errorf("the fence of two chunks: %+v", st)
	}
}

func TestWriterDiesUnderDeferredFence(t *testing.T) {
	m := newMachine()
	dead := newClient(t, m)
	r := dead.reopenWithTruncation("f", 5000)
	m.do(command.Header{}, &command.SessionEnd{Sessions: []uint64{dead.Session}})
	if st := m.FileStatus(r.Attr.Ino); !st.Recover || st.Deferred || st.EmptiedIn != r.Grant.Generation {
		t.Errorf("the fence must recover the new data, and only that: %+v", st)
	}
}

func TestDumpUnderDeferredFence(t *testing.T) {
	for _, listsNewData := range []bool{false, true} {
		m := newMachine()
		r := newClient(t, m).reopenWithTruncation("f", 5000)
		f := r.Attr.Ino
		generation := r.Grant.Generation - 8
		wantSize := int64(0)
		if listsNewData {
			generation = r.Grant.Generation
			wantSize = 300
		}
		dump := m.Freeze()
		dump.AddToManifest(ManifestChunk{Ino: f, Version: 1, Length: 300}, generation)

		// The chunk is gone by the time of the restore.
		m.State = must(Read(bytes.NewReader(encode(t, dump))))
		m.VerifyManifest(nil)
		isLost := len(m.Freeze().LostFiles()) > 0
		if size := m.stat(t, f).Size; size != wantSize || isLost != listsNewData {
			t.Errorf("new data listed: %v; %d bytes, want %d; lost: %v", listsNewData, size, wantSize, isLost)
		}
	}
}

// A stale replica can have data from before an emptying generation, which any write in that generation discards.
func TestAcceptedLossEndsEmptyingGeneration(t *testing.T) {
	for closes := range uint32(2) {
		m := newMachine()
		c := newClient(t, m)
		r := c.reopenWithTruncation("f", 5000)
		f := r.Attr.Ino
		m.finishFence(f, 0)
		m.commit(&command.AcceptLoss{Inos: []posix.Ino{f}})
		if a := m.stat(t, f); a.Generation != r.Grant.Generation {
			t.Error("the writer of an empty file no longer discards its old data")
		}

		c.report(command.WriteReport{Ino: f, Generation: r.Grant.Generation, Modified: true, End: 70, Closes: closes})
		m.commit(&command.AcceptLoss{Inos: []posix.Ino{f}})
		if a := m.stat(t, f); command.IsEmptying(a.Generation) || a.Size != 70 {
			t.Errorf("after %d closes, the file has generation %#x and %d bytes", closes, a.Generation, a.Size)
		}
		if problem := checkInvariants(m.State); problem != "" {
			t.Error(problem)
		}
	}
}

// TestTruncateUnderWriter covers writes that precede a truncation but are reported after it.
func TestTruncateUnderWriter(t *testing.T) {
	m := newMachine()
	writer, other := newClient(t, m), newClient(t, m)
	f := writer.must(&command.Create{At: root("f"), Mode: 0o666, Write: true}).Attr.Ino
	open := &command.OpenWrite{At: root("f"), Truncate: true}
	other.wantBlocked(t, open)
	m.do(command.Header{}, &command.RevokeWrites{Ino: f, Session: writer.Session})
	m.finishFence(f, 5000)
	opened := other.must(open)
	if !opened.FencePending {
		t.Error("the recovered data is not truncated")
	}
	m.finishFence(f, 0)
	other.report(command.WriteReport{Ino: f, Return: opened.Grant.ID})
	g := writer.must(&command.AcquireWrite{Ino: f}).Grant
	w := command.WriteReport{Ino: f, Modified: true, End: 5000, Blocks: 16}
	if a := writer.report(w); a.Size != 0 || a.Blocks != 0 {
		t.Errorf("outdated report was applied: %+v", a)
	}
	w.Generation = g.Generation
	if a := writer.report(w); a.Size != 5000 {
		t.Errorf("a report of writes after the truncation: %+v", a)
	}
}

// TestTruncateWithHoles checks that a truncated sparse file gets its block count from the targets.
func TestTruncateWithHoles(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	f := c.must(&command.Create{At: root("f"), Write: true}).Attr
	c.report(command.WriteReport{Ino: f.Ino, Modified: true, End: 1 << 20, Blocks: 16, Closes: 1, Version: f.Version})
	a := c.must(&command.SetAttr{At: root("f"), Mask: command.SetSize, Size: 8192}).Attr
	m.finishFence(f.Ino, 0)
	stale := m.UncountedFiles()
	if len(stale) != 1 || a.Size != 8192 {
		t.Fatalf("UncountedFiles = %+v, attr %+v", stale, a)
	}
	m.do(command.Header{},
		&command.SetBlocks{Files: []command.BlockCount{{Ino: f.Ino, Blocks: 8, Version: stale[0].Attr.Version}}})
	if got := m.stat(t, f.Ino); got.Size != 8192 || got.Blocks != 8 || got.Mtime != a.Mtime || got.Writing {
		t.Errorf("after reconciliation: %+v", got)
	}
}

func TestTimesUnderWriter(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	f := c.must(&command.Create{At: root("f"), Write: true}).Attr
	set := c.must(&command.SetAttr{At: root("f"), Mask: command.SetMtime, Mtime: 77}).Attr
	w := command.WriteReport{Ino: f.Ino, Modified: true, End: 1, Mtime: 1 << 40, Version: f.Version}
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

func TestSharedAndExclusiveGrants(t *testing.T) {
	m := newMachine()
	a, b := newClient(t, m), newClient(t, m)
	r := a.must(&command.Create{At: root("f"), Mode: 0o666, Write: true})
	f := r.Attr.Ino
	write, appendOne := &command.AcquireWrite{Ino: f, End: 1}, &command.AcquireWrite{Ino: f, Append: 1}
	b.wantBlocked(t, write)
	a.report(command.WriteReport{Ino: f, Modified: true, End: 10, Return: r.Grant.ID})
	if r := b.do(write); r.Errno != syscall.EBADF {
		t.Errorf("acquire without a handle: %v", r.Errno)
	}
	b.must(&command.OpenWrite{At: root("f")})
	gb, ga := b.must(write).Grant, a.must(write).Grant
	if ga.Exclusive || gb.Exclusive {
		t.Errorf("grants of two writers: %+v, %+v", ga, gb)
	}
	a.report(command.WriteReport{Ino: f, Return: r.Grant.ID}) // refers to the earlier grant
	b.wantBlocked(t, appendOne)
	b.wantBlocked(t, &command.SetAttr{At: root("f"), Mask: command.SetMtime})
	a.report(command.WriteReport{Ino: f, Modified: true, End: 500, Return: ga.ID})
	if g := b.must(appendOne).Grant; !g.Exclusive || g.Size != 500 || g.Since != gb.ID {
		t.Errorf("grant for an append: %+v", g)
	}
	if r := b.do(&command.AcquireWrite{Ino: f, Append: posix.FileSizeMax}); r.Errno != syscall.EFBIG {
		t.Errorf("append beyond the largest size: %v", r.Errno)
	}
	b.report(command.WriteReport{Ino: f, Modified: true, End: 501, Abort: true})
	if st := m.FileStatus(f); st.Fence == nil || st.Recover || st.Attr.Size != 501 || len(st.Holders) != 0 {
		t.Errorf("after a failed append: %+v", st)
	}
}

// Unlike an append, a request for exclusive access needs no room past the end of the file.
func TestExclusiveGrantWithoutAppend(t *testing.T) {
	m := newMachine()
	a, b := newClient(t, m), newClient(t, m)
	r := a.must(&command.Create{At: root("f"), Mode: 0o666, Write: true})
	f := r.Attr.Ino
	size := r.Grant.Limit
	a.report(command.WriteReport{Ino: f, Modified: true, End: size, Return: r.Grant.ID})
	b.must(&command.OpenWrite{At: root("f")})
	shared := b.must(&command.AcquireWrite{Ino: f, End: 1}).Grant

	exclusive := &command.AcquireWrite{Ino: f, End: 1, Exclusive: true}
	a.wantBlocked(t, exclusive)
	b.report(command.WriteReport{Ino: f, Return: shared.ID})
	if r := a.do(&command.AcquireWrite{Ino: f, Exclusive: true, Share: true}); r.Errno != syscall.EINVAL {
		t.Errorf("both exclusive and shared: %v", r.Errno)
	}
	if g := a.must(exclusive).Grant; shared.Exclusive || !g.Exclusive || g.Limit != size {
		t.Errorf("grant %+v after %+v, want an exclusive one up to %d after a shared one", g, shared, size)
	}
}

// A creator that has asked for no delegation keeps nobody from caching the file, or from writing to it alone.
func TestWriterWithoutGrant(t *testing.T) {
	m := newMachine()
	a, b := newClient(t, m), newClient(t, m)
	r := a.must(&command.Create{At: root("f"), Mode: 0o666, Write: true, NoGrant: true})
	if right := m.FindCacheRight(b.Session, &r.Attr); r.Grant.ID != 0 || right != CacheShared {
		t.Errorf("grant %+v, cache right %d", r.Grant, right)
	}
	b.must(&command.OpenWrite{At: root("f")})
	r = b.must(&command.AcquireWrite{Ino: r.Attr.Ino, End: 1})
	if !r.Grant.Exclusive || len(m.Modifications()) != 1 || m.FindCacheRight(a.Session, &r.Attr) != CacheAuth {
		t.Errorf("grant %+v, modifications %+v", r.Grant, m.Modifications())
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

func TestResumeAfterRevocation(t *testing.T) {
	revoke := func(m *machine, c *client, f posix.Ino) {
		m.do(command.Header{}, &command.RevokeWrites{Ino: f, Session: c.Session})
		m.finishFence(f, 0)
	}
	for _, tt := range []struct {
		name  string
		other func(m *machine, c *client, f posix.Ino, g command.Grant)
		want  syscall.Errno
	}{
		{"opened", func(_ *machine, c *client, f posix.Ino, g command.Grant) {
			c.report(command.WriteReport{Ino: f, Generation: g.Generation, Return: g.ID})
		}, 0},
		{"written", func(_ *machine, c *client, f posix.Ino, g command.Grant) {
			c.report(command.WriteReport{Ino: f, Generation: g.Generation, Return: g.ID, Modified: true, End: 1})
		}, command.ErrModified},
		{"truncated", func(_ *machine, c *client, f posix.Ino, g command.Grant) {
			c.report(command.WriteReport{Ino: f, Generation: g.Generation, Return: g.ID})
			c.must(&command.SetAttr{At: root("f"), Mask: command.SetSize})
		}, command.ErrModified},
		{
			"revoked too", func(m *machine, c *client, f posix.Ino, _ command.Grant) { revoke(m, c, f) },
			command.ErrModified,
		},
	} {
		m := newMachine()
		paused, other := newClient(t, m), newClient(t, m)
		r := paused.must(&command.Create{At: root("f"), Mode: 0o644, Write: true})
		f := r.Attr.Ino
		revoke(m, paused, f)
		other.must(&command.OpenWrite{At: root("f")})
		tt.other(m, other, f, other.must(&command.AcquireWrite{Ino: f, Append: 1}).Grant)
		resume := &command.AcquireWrite{Ino: f, Exclusive: true, Resume: r.Grant.Since}
		if got := paused.do(resume).Errno; got != tt.want {
			t.Errorf("%s by another client: resume = %v, want %v", tt.name, got, tt.want)
		}
	}
}

func TestPositionedWriteRecallsAppenders(t *testing.T) {
	m := newMachine()
	appender, other := newClient(t, m), newClient(t, m)
	created := other.must(&command.Create{At: root("f"), Write: true})
	f := created.Attr.Ino
	other.report(command.WriteReport{Ino: f, Return: created.Grant.ID})
	appender.must(&command.OpenWrite{At: root("f")})
	g := appender.must(&command.AcquireWrite{Ino: f, Append: 1, Share: true}).Grant
	if !g.AppendOnly || g.Exclusive {
		t.Fatalf("got %+v, want a shared append-only delegation", g)
	}
	write := &command.AcquireWrite{Ino: f, End: 1}
	other.wantBlocked(t, write)
	appender.report(command.WriteReport{Ino: f, Return: g.ID})
	other.must(write)
}

func TestGenerationAfterSnapshot(t *testing.T) {
	m := newMachine()
	a, b := newClient(t, m), newClient(t, m)
	inside := a.must(&command.Create{At: root("inside"), Mode: 0o644}).Attr
	outside := a.must(&command.Create{At: root("outside"), Mode: 0o644}).Attr.Ino
	for _, c := range []*client{a, b} {
		c.must(&command.OpenWrite{At: root("outside"), Gated: true})
	}
	shared := &command.AcquireWrite{Ino: outside, Append: 1, Share: true}
	first := a.must(shared).Grant
	id := m.do(command.Header{}, &command.TakeSnapshot{Session: a.Session, Roots: []command.At{root("inside")}}).Version

	r := a.must(&command.OpenWrite{At: root("inside")})
	began, held := command.ParseToken(r.Grant.Generation)
	if began <= id || !held || r.Attr.Generation != r.Grant.Generation || r.Attr.DataVersion != inside.DataVersion {
		t.Errorf("the first open after snapshot %d: %+v", id, r)
	}
	if second := b.must(shared).Grant; second.Generation != first.Generation {
		t.Error("the snapshot has voided a delegation outside its trees")
	}
}
