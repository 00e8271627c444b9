package state

import (
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// TestDelegation delegates a/d to one session and checks which commands of another session
// conflict.
func TestDelegation(t *testing.T) {
	for _, tt := range []struct {
		name    string
		cmd     func(dir posix.Ino) command.Command
		blocked bool
	}{
		{"create", func(posix.Ino) command.Command { return &command.Create{At: root("a/d/new"), Exclusive: true} }, true},
		{"mkdir by inode number", func(d posix.Ino) command.Command { return &command.Mkdir{At: command.At{Dir: d, Path: "new"}} }, true},
		{"mkdir in a subdirectory", func(posix.Ino) command.Command { return &command.Mkdir{At: root("a/d/sub/new")} }, true},
		{"remove", func(posix.Ino) command.Command { return &command.Unlink{At: root("a/d/f")} }, true},
		{"chmod", func(d posix.Ino) command.Command {
			return &command.SetAttr{At: command.At{Dir: d}, Mask: command.SetMode}
		}, true},
		{"rename into the directory", func(posix.Ino) command.Command { return &command.Rename{Old: root("x"), New: root("a/d/x")} }, true},
		{"rename the directory", func(posix.Ino) command.Command { return &command.Rename{Old: root("a/d"), New: root("b")} }, true},
		{"rename an ancestor", func(posix.Ino) command.Command { return &command.Rename{Old: root("a"), New: root("b")} }, false},
		{"mkdir of a sibling", func(posix.Ino) command.Command { return &command.Mkdir{At: root("a/e")} }, false},
		{"through a symlink", func(posix.Ino) command.Command { return &command.Mkdir{At: root("l/new")} }, true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			m := newMachine()
			holder, other := m.do(command.Header{}, &command.SessionOpen{}).Session, m.do(command.Header{}, &command.SessionOpen{}).Session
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
			if c, ok := m.ConflictingDelegation(other, command.Paths(cmd)...); ok != tt.blocked || ok && c != (Delegation{d, holder}) {
				t.Errorf("ConflictingDelegation = %+v, %v", c, ok)
			}
			if _, ok := m.ConflictingDelegation(holder, command.Paths(cmd)...); ok {
				t.Error("session conflicts with its own delegation")
			}
			m.do(command.Header{}, &command.RevokeDelegation{Dir: d, Session: holder})
			if r := m.do(h, cmd); r.Errno == ErrDelegated {
				t.Error("still blocked after the delegation was revoked")
			}
		})
	}
}

// TestCreateMany creates files with preallocated inode numbers in arbitrary order, and checks that
// the batch stops at an existing name.
func TestCreateMany(t *testing.T) {
	m := newMachine()
	h := command.Header{Session: m.do(command.Header{}, &command.SessionOpen{}).Session}
	first := posix.Ino(m.do(h, &command.Delegate{Dir: posix.RootIno}).Offset)
	later := m.do(command.Header{Session: h.Session}, &command.Create{At: root("later"), Exclusive: true}).Attr.Ino
	if later < first+command.InosPerDelegation {
		t.Errorf("inode %d was allocated twice", later)
	}
	files := []command.NewFile{{Name: "b", Ino: first + 70}, {Name: "a", Ino: first + 1, Write: true}, {Name: "later", Ino: first + 2}, {Name: "c", Ino: first + 3}}
	r := m.do(h, &command.CreateMany{Dir: posix.RootIno, Layout: m.DefaultLayout(), Files: files})
	if r.Errno != 0 || r.Offset != 2 {
		t.Errorf("created %d files, %v; want 2", r.Offset, r.Errno)
	}
	if r := m.do(h, &command.CreateMany{Dir: posix.RootIno, Layout: m.DefaultLayout(), Files: files[2:]}); r.Errno != syscall.EEXIST {
		t.Errorf("create of an existing file = %v, want EEXIST", r.Errno)
	}
	for name, want := range map[string]posix.Ino{"a": first + 1, "b": first + 70, "later": later, "c": 0} {
		if f, _ := m.Lookup(root(name), true, &posix.Cred{}, 0); f.Attr.Ino != want || f.Attr.Writing != (name == "a") {
			t.Errorf("%s is inode %d, want %d; being written: %v", name, f.Attr.Ino, want, f.Attr.Writing)
		}
	}
	for _, ino := range []posix.Ino{later, later + 1} {
		if r := m.do(h, &command.CreateMany{Dir: posix.RootIno, Layout: m.DefaultLayout(), Files: []command.NewFile{{Name: "x", Ino: ino}}}); r.Errno != syscall.EINVAL {
			t.Errorf("create with inode %d, which was not preallocated = %v, want EINVAL", ino, r.Errno)
		}
	}
	if _, _, ok := m.AbandonedInos(); ok {
		t.Error("range of a live session reported as abandoned")
	}
	m.do(command.Header{}, &command.SessionEnd{Sessions: []uint64{h.Session}})
	if at, unused, ok := m.AbandonedInos(); !ok || at != first || len(unused) != command.InosPerDelegation-2 || unused[0] != first || unused[1] != first+2 {
		t.Errorf("AbandonedInos = %d, %d unused, %v", at, len(unused), ok)
	}
	m.do(command.Header{}, &command.ReleaseInoRange{First: first})
	if _, _, ok := m.AbandonedInos(); ok {
		t.Error("range still reported after it was released")
	}
	if problem := checkInvariants(m.State); problem != "" {
		t.Error(problem)
	}
}

// TestCreateWithReport creates a file that the client has already written and closed.
func TestCreateWithReport(t *testing.T) {
	m := newMachine()
	h := command.Header{Session: m.do(command.Header{}, &command.SessionOpen{}).Session}
	f := command.NewFile{Name: "f", Write: true, Time: 5, Report: command.WriteReport{Modified: true, End: 9, Blocks: 8, Mtime: 7, Closes: 1}}
	r := m.do(h, &command.CreateMany{Dir: posix.RootIno, Layout: m.DefaultLayout(), Files: []command.NewFile{f}})
	if a := r.Attr; r.Errno != 0 || a.Size != 9 || a.Blocks != 8 || a.Btime != 5 || a.Mtime != 7 || a.Writing {
		t.Errorf("%v, %+v", r.Errno, a)
	}
	if problem := checkInvariants(m.State); problem != "" {
		t.Error(problem)
	}
}
