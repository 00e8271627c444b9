package state

import (
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// TestDelegation delegates a/d to one session and checks which commands of another session
// conflict.
func TestDelegation(t *testing.T) {
	for _, tt := range []struct {
		name    string
		cmd     func(dir posix.Ino) command.Command
		blocked bool
	}{
		{"create", func(posix.Ino) command.Command {
			return &command.Create{At: root("a/d/new"), Exclusive: true}
		}, true},
		{"mkdir by inode number", func(d posix.Ino) command.Command {
			return &command.Mkdir{At: command.At{Dir: d, Path: "new"}}
		}, true},
		{"mkdir in a subdirectory", func(posix.Ino) command.Command {
			return &command.Mkdir{At: root("a/d/sub/new")}
		}, true},
		{"remove", func(posix.Ino) command.Command { return &command.Unlink{At: root("a/d/f")} }, true},
		{"chmod", func(d posix.Ino) command.Command {
			return &command.SetAttr{At: command.At{Dir: d}, Mask: command.SetMode}
		}, true},
		{"rename into the directory", func(posix.Ino) command.Command {
			return &command.Rename{Old: root("x"), New: root("a/d/x")}
		}, true},
		{"rename the directory", func(posix.Ino) command.Command {
			return &command.Rename{Old: root("a/d"), New: root("b")}
		}, true},
		{"rename an ancestor", func(posix.Ino) command.Command {
			return &command.Rename{Old: root("a"), New: root("b")}
		}, false},
		{"mkdir of a sibling", func(posix.Ino) command.Command { return &command.Mkdir{At: root("a/e")} }, false},
		{"through a symlink", func(posix.Ino) command.Command { return &command.Mkdir{At: root("l/new")} }, true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			m := newMachine()
			holder, other := m.do(command.Header{}, &command.SessionOpen{}).
				Session, m.do(command.Header{}, &command.SessionOpen{}).Session
			for _, path := range []string{"a", "a/d", "a/d/sub", "a/d/f", "x"} {
				m.do(command.Header{}, &command.Mkdir{At: root(path)})
			}
			m.do(command.Header{}, &command.Symlink{At: root("l"), Target: "a/d"})
			found, _ := m.Lookup(root("a/d"), true, &posix.Cred{}, 0)
			d := found.Attr.Ino
			if r := m.do(command.Header{Session: holder}, &command.Delegate{Dir: d}); r.Errno != 0 {
				t.Fatal(r.Errno)
			}
			cmd := tt.cmd(d)
			h := command.Header{Session: other, Seq: 1}
			if r := m.do(h, cmd); (r.Errno == ErrDelegated) != tt.blocked {
				t.Errorf("another session: %v", r.Errno)
			}
			if c := m.BlockingDelegations(other, cmd); (c != nil) != tt.blocked ||
				c != nil && (c[0].Dir != d || c[0].Session != holder) {
				t.Errorf("ConflictingDelegations = %+v", c)
			}
			if m.BlockingDelegations(holder, cmd) != nil {
				t.Error("session conflicts with its own delegation")
			}
			m.do(command.Header{},
				&command.RevokeDelegation{Dir: d, ID: m.ConflictingDelegations(0, command.At{Dir: d}, false)[0].ID})
			if r := m.do(h, cmd); r.Errno == ErrDelegated {
				t.Error("still blocked after the delegation was revoked")
			}
		})
	}
}

func newCreateOp(dir posix.Ino, name string, ino posix.Ino) command.Op {
	return command.Op{
		Cmd: &command.Create{At: command.At{Dir: dir, Path: name}, Exclusive: true, Write: true}, Ino: ino, Time: 5,
	}
}

// TestBatchCreates creates files with reserved inode numbers in ascending order, and checks that the
// batch stops at an existing name.
func TestBatchCreates(t *testing.T) {
	m := newMachine()
	h := command.Header{Session: m.do(command.Header{}, &command.SessionOpen{}).Session}
	first := m.do(h, &command.ReserveInos{}).FirstIno
	later := m.do(h, &command.Create{At: root("later"), Exclusive: true}).Attr.Ino
	if later < first+command.InosPerRange {
		t.Errorf("inode %d was allocated twice", later)
	}
	const dir = posix.RootIno
	ops := []command.Op{
		newCreateOp(dir, "a", first+1), newCreateOp(dir, "b", first+70), newCreateOp(dir, "later", first+71),
		newCreateOp(dir, "c", first+72),
	}
	if r := m.do(h, &command.Batch{Ops: ops}); r.Errno != 0 || r.Applied != 2 {
		t.Errorf("created %d files, %v; want 2", r.Applied, r.Errno)
	}
	if r := m.do(h, &command.Batch{Ops: ops[2:]}); r.Errno != syscall.EEXIST {
		t.Errorf("create of an existing file = %v, want EEXIST", r.Errno)
	}
	for name, want := range map[string]posix.Ino{"a": first + 1, "b": first + 70, "later": later, "c": 0} {
		if f, _ := m.Lookup(root(name), true, &posix.Cred{}, 0); f.Attr.Ino != want || f.Attr.Writing != (name < "c") {
			t.Errorf("%s is inode %d, want %d; being written: %v", name, f.Attr.Ino, want, f.Attr.Writing)
		}
	}
	if m.MayBePendingCreate(first+2) || m.MayBePendingCreate(first+71) || !m.MayBePendingCreate(first+72) {
		t.Error("only the numbers after the last create, even a failed one, may be pending")
	}
	for _, ino := range []posix.Ino{0, first + 1, first + 2, later, later + 1} {
		if r := m.do(h, &command.Batch{Ops: []command.Op{newCreateOp(dir, "x", ino)}}); r.Errno != syscall.EINVAL {
			t.Errorf("create with inode %d, which is not available = %v, want EINVAL", ino, r.Errno)
		}
	}
	if _, _, ok := m.AbandonedInos(); ok {
		t.Error("range of a live session reported as abandoned")
	}
	m.do(command.Header{}, &command.SessionEnd{Sessions: []uint64{h.Session}})
	if at, unused, ok := m.AbandonedInos(); !ok || at != first || len(unused) != command.InosPerRange-2 ||
		unused[0] != first || unused[1] != first+2 {
		t.Errorf("AbandonedInos = %d, %d unused, %v", at, len(unused), ok)
	}
	m.do(command.Header{}, &command.ReleaseInoRange{First: first})
	if _, _, ok := m.AbandonedInos(); ok {
		t.Error("range still reported after it was released")
	}
	clean := newClient(t, m)
	clean.must(&command.ReserveInos{})
	clean.must(&command.SessionEnd{Sessions: []uint64{clean.Session}, ReleaseInos: true})
	if _, _, ok := m.AbandonedInos(); ok {
		t.Error("range reported although its session has committed all creates")
	}
	if problem := checkInvariants(m.State); problem != "" {
		t.Error(problem)
	}
}

// A delegation covers the files whose links are all in the directory, even when they are named by number.
func TestDelegationCoversFiles(t *testing.T) {
	m := newMachine()
	holder, other := newClient(t, m), newClient(t, m)
	dir := holder.must(&command.Mkdir{At: root("d"), Mode: 0o755}).Attr.Ino
	inos := map[string]posix.Ino{}
	for _, name := range []string{"d/plain", "d/linked", "d/left", "entered"} {
		inos[name] = holder.must(&command.Create{At: root(name), Exclusive: true}).Attr.Ino
	}
	holder.must(&command.Link{Old: root("d/linked"), New: root("link")})
	holder.must(&command.Rename{Old: root("d/left"), New: root("left")})
	holder.must(&command.Rename{Old: root("entered"), New: root("d/entered")})
	holder.must(&command.Delegate{Dir: dir})
	for name, covered := range map[string]bool{"d/plain": true, "entered": true, "d/linked": false, "d/left": false} {
		r := other.do(&command.SetAttr{At: command.At{Dir: inos[name]}, Mask: command.SetMode})
		if (r.Errno == ErrDelegated) != covered {
			t.Errorf("chmod of the former %s by another session = %v", name, r.Errno)
		}
	}
}

// The operations of a revoked holder are accepted late, unless they could undo another session's work.
func TestLateOperations(t *testing.T) {
	for _, disturbed := range []bool{false, true} {
		m := newMachine()
		holder, other := newClient(t, m), newClient(t, m)
		file := holder.must(&command.Create{At: root("f"), Exclusive: true}).Attr.Ino
		holder.must(&command.Delegate{Dir: posix.RootIno})
		ino := holder.must(&command.ReserveInos{}).FirstIno
		m.do(command.Header{},
			&command.RevokeDelegation{Dir: posix.RootIno, ID: m.ConflictingDelegations(0, root(""), false)[0].ID})
		var want syscall.Errno
		if disturbed {
			other.must(&command.OpenWrite{At: root("f")})
			want = syscall.EBUSY
		}
		holder.must(&command.Batch{Ops: []command.Op{newCreateOp(posix.RootIno, "new", ino)}})
		for _, cmd := range []command.Command{
			&command.SetAttr{At: command.At{Dir: file}, Mask: command.SetMode},
			&command.Rename{Old: root("new"), New: root("f")},
			&command.Unlink{At: root("f")},
		} {
			if r := holder.do(&command.Batch{Ops: []command.Op{{Cmd: cmd, Time: 6}}}); r.Errno != want {
				t.Errorf("disturbed=%t: late %v = %v, want %v", disturbed, cmd.Kind(), r.Errno, want)
			}
		}
	}
}

// While a holder is cut off, other ranks continue to work in its directory. Its clock is far ahead of theirs.
func TestLateRemovalDependsOnItsOwnFiles(t *testing.T) {
	rewrite := func(c *client, name string) {
		r := c.must(&command.OpenWrite{At: root(name)})
		c.must(&command.ReportWrites{Files: []command.WriteReport{{
			Ino: r.Attr.Ino, Generation: r.Grant.Generation, Modified: true, End: 1, Mtime: 1, Closes: 1,
		}}})
	}
	replace := func(name string) func(_, other *client) {
		return func(_, other *client) { other.must(&command.Rename{Old: root("theirs"), New: root(name)}) }
	}
	const refused = syscall.EBUSY
	for _, tt := range []struct {
		name           string
		meanwhile      func(holder, other *client)
		unlink, rename syscall.Errno
	}{
		{"nothing else", func(_, _ *client) {}, 0, 0},
		{"own write", func(holder, _ *client) { rewrite(holder, "f") }, 0, 0},
		{"another delegation", func(holder, _ *client) {
			holder.must(&command.Delegate{Dir: holder.must(&command.Mkdir{At: root("d")}).Attr.Ino})
		}, 0, 0},
		{"open", func(_, other *client) { other.must(&command.OpenWrite{At: root("f")}) }, refused, refused},
		{"write", func(_, other *client) { rewrite(other, "f") }, refused, refused},
		{"both write", func(holder, other *client) {
			rewrite(other, "f")
			rewrite(holder, "tmp")
		}, refused, refused},
		{"victim replaced", replace("f"), refused, refused},
		{"source replaced", replace("tmp"), 0, refused},
	} {
		for late, want := range map[command.Command]syscall.Errno{
			&command.Unlink{At: root("f")}: tt.unlink, &command.Rename{Old: root("tmp"), New: root("f")}: tt.rename,
		} {
			m := newMachine()
			holder, other := newClient(t, m), newClient(t, m)
			other.must(&command.Create{At: root("theirs"), Exclusive: true})
			tmp := holder.must(&command.Create{At: root("tmp"), Exclusive: true}).Attr
			f := holder.must(&command.Create{At: root("f"), Exclusive: true}).Attr
			loseDelegation := func() {
				holder.must(&command.Delegate{Dir: posix.RootIno})
				id := m.ConflictingDelegations(0, root(""), false)[0].ID
				m.do(command.Header{},
					&command.RevokeDelegation{Dir: posix.RootIno, ID: id})
			}
			loseDelegation() // in an earlier outage
			rewrite(other, "f")
			holder.must(&command.Batch{Ops: []command.Op{{Cmd: &command.ReturnDelegation{Dir: posix.RootIno}}}})
			loseDelegation()
			other.must(&command.Create{At: root("unrelated"), Exclusive: true})
			tt.meanwhile(holder, other)
			op := command.Op{Cmd: late, Victim: f.Ino, Source: tmp.Ino, Time: f.Ctime + 1e12}
			if r := holder.do(&command.Batch{Ops: []command.Op{op}}); r.Errno != want {
				t.Errorf("%v after %s = %v, want %v", late.Kind(), tt.name, r.Errno, want)
			}
		}
	}
}

// A paused mount comes back with two batches. The first changes the data of two files, at different versions.
func TestLateOperationFollowsOwnChangesOfSeveralFiles(t *testing.T) {
	for _, kind := range []command.Kind{command.KindSetAttr, command.KindUnlink} {
		m := newMachine()
		holder, other := newClient(t, m), newClient(t, m)
		extended := holder.must(&command.Create{At: root("extended"), Exclusive: true, Write: true}).Attr
		written := holder.must(&command.Create{At: root("written"), Exclusive: true, Write: true})
		holder.must(&command.Delegate{Dir: posix.RootIno})
		id := m.ConflictingDelegations(0, root(""), false)[0].ID
		m.do(command.Header{}, &command.RevokeDelegation{Dir: posix.RootIno, ID: id})
		other.must(&command.Create{At: root("unrelated"), Exclusive: true})

		file := command.At{Dir: extended.Ino}
		extension := command.Op{Cmd: &command.SetAttr{At: file, Mask: command.SetSize, Size: 1}, Time: extended.Ctime}
		report := command.WriteReport{
			Ino: written.Attr.Ino, Generation: written.Grant.Generation, Modified: true, End: 1, Mtime: 1,
		}
		holder.must(&command.Batch{Ops: []command.Op{extension}, Reports: []command.WriteReport{report}})

		late := command.Op{Cmd: &command.SetAttr{At: file, Mask: command.SetMode}, Time: extended.Ctime + 1e12}
		if kind == command.KindUnlink {
			late.Cmd = &command.Unlink{At: root("extended")}
			late.Victim = extended.Ino
		}
		if r := holder.do(&command.Batch{Ops: []command.Op{late}}); r.Errno != 0 {
			t.Errorf("late %v = %v", kind, r.Errno)
		}
	}
}
