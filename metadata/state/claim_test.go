package state

import (
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// TestClaim has one session claim directory d of a/d/{sub,f}, and the other one come near it.
func TestClaim(t *testing.T) {
	for _, tt := range []struct {
		name   string
		cmd    func(dir posix.Ino) command.Command
		barred bool
	}{
		{"make a file", func(posix.Ino) command.Command { return &command.Create{At: root("a/d/new"), Exclusive: true} }, true},
		{"make a file by the directory's number", func(d posix.Ino) command.Command { return &command.Mkdir{At: command.At{Dir: d, Path: "new"}} }, true},
		{"make a file below", func(posix.Ino) command.Command { return &command.Mkdir{At: root("a/d/sub/new")} }, true},
		{"remove", func(posix.Ino) command.Command { return &command.Unlink{At: root("a/d/f")} }, true},
		{"change its mode", func(d posix.Ino) command.Command {
			return &command.SetAttr{At: command.At{Dir: d}, Mask: command.SetMode}
		}, true},
		{"move a file there", func(posix.Ino) command.Command { return &command.Rename{Old: root("x"), New: root("a/d/x")} }, true},
		{"move the directory", func(posix.Ino) command.Command { return &command.Rename{Old: root("a/d"), New: root("b")} }, true},
		{"move a directory above", func(posix.Ino) command.Command { return &command.Rename{Old: root("a"), New: root("b")} }, false},
		{"beside it", func(posix.Ino) command.Command { return &command.Mkdir{At: root("a/e")} }, false},
		{"through a link", func(posix.Ino) command.Command { return &command.Mkdir{At: root("l/new")} }, true},
	} {
		t.Run(tt.name, func(t *testing.T) {
			m := newMachine()
			mine, other := m.do(command.Header{}, &command.SessionOpen{}).Session, m.do(command.Header{}, &command.SessionOpen{}).Session
			for _, path := range []string{"a", "a/d", "a/d/sub", "a/d/f", "x"} {
				m.do(command.Header{}, &command.Mkdir{At: root(path)})
			}
			m.do(command.Header{}, &command.Symlink{At: root("l"), Target: "a/d"})
			found, _ := m.Lookup(root("a/d"), true, &posix.Cred{}, 0)
			d := found.Attr.Ino
			if r := m.do(command.Header{Session: mine}, &command.Claim{Dir: d}); r.Errno != 0 {
				t.Fatal(r.Errno)
			}
			cmd := tt.cmd(d)
			h := command.Header{Session: other, Seq: 1}
			if r := m.do(h, cmd); (r.Errno == ErrClaimed) != tt.barred {
				t.Errorf("another session: %v", r.Errno)
			}
			if c, ok := m.Obstacle(other, command.Files(cmd)...); ok != tt.barred || ok && c != (Claim{d, mine}) {
				t.Errorf("obstacle %+v, %v", c, ok)
			}
			if _, ok := m.Obstacle(mine, command.Files(cmd)...); ok {
				t.Error("a session is in its own way")
			}
			m.do(command.Header{}, &command.Disclaim{Dir: d, Session: mine})
			if r := m.do(h, cmd); r.Errno == ErrClaimed {
				t.Error("barred after the claim was given up")
			}
		})
	}
}

// TestCreateMany makes files with numbers that a claim has given, in any order, and stops at a name that exists.
func TestCreateMany(t *testing.T) {
	m := newMachine()
	h := command.Header{Session: m.do(command.Header{}, &command.SessionOpen{}).Session}
	first := posix.Ino(m.do(h, &command.Claim{Dir: posix.RootIno}).Offset)
	later := m.do(command.Header{Session: h.Session}, &command.Create{At: root("later"), Exclusive: true}).Attr.Ino
	if later < first+command.ClaimInos {
		t.Errorf("inode %d was given out twice", later)
	}
	files := []command.NewFile{{Name: "b", Ino: first + 70}, {Name: "a", Ino: first + 1, Write: true}, {Name: "later", Ino: first + 2}, {Name: "c", Ino: first + 3}}
	r := m.do(h, &command.CreateMany{Dir: posix.RootIno, Layout: m.Default(), Files: files})
	if r.Errno != 0 || r.Offset != 2 {
		t.Errorf("%d files made, then %v", r.Offset, r.Errno)
	}
	if r := m.do(h, &command.CreateMany{Dir: posix.RootIno, Layout: m.Default(), Files: files[2:]}); r.Errno != syscall.EEXIST {
		t.Errorf("the file that exists: %v", r.Errno)
	}
	for name, want := range map[string]posix.Ino{"a": first + 1, "b": first + 70, "later": later, "c": 0} {
		if f, _ := m.Lookup(root(name), true, &posix.Cred{}, 0); f.Attr.Ino != want || f.Attr.Writing != (name == "a") {
			t.Errorf("%s is inode %d, want %d; being written: %v", name, f.Attr.Ino, want, f.Attr.Writing)
		}
	}
	for _, ino := range []posix.Ino{later, later + 1} {
		if r := m.do(h, &command.CreateMany{Dir: posix.RootIno, Layout: m.Default(), Files: []command.NewFile{{Name: "x", Ino: ino}}}); r.Errno != syscall.EINVAL {
			t.Errorf("with number %d, which nobody gave: %v", ino, r.Errno)
		}
	}
	if _, _, ok := m.Strays(); ok {
		t.Error("the numbers of a session that goes on are strays")
	}
	m.do(command.Header{}, &command.SessionEnd{Sessions: []uint64{h.Session}})
	if at, unused, ok := m.Strays(); !ok || at != first || len(unused) != command.ClaimInos-2 || unused[0] != first || unused[1] != first+2 {
		t.Errorf("strays from %d: %d, %v", at, len(unused), ok)
	}
	m.do(command.Header{}, &command.Swept{First: first})
	if _, _, ok := m.Strays(); ok {
		t.Error("strays after all were swept")
	}
	if fault := verify(m.State); fault != "" {
		t.Error(fault)
	}
}

// TestCreateWritten makes a file whose maker has written and closed it before.
func TestCreateWritten(t *testing.T) {
	m := newMachine()
	h := command.Header{Session: m.do(command.Header{}, &command.SessionOpen{}).Session}
	f := command.NewFile{Name: "f", Write: true, Time: 5, Done: command.Written{End: 9, Blocks: 8, Mtime: 7, Close: true}}
	r := m.do(h, &command.CreateMany{Dir: posix.RootIno, Layout: m.Default(), Files: []command.NewFile{f}})
	if a := r.Attr; r.Errno != 0 || a.Size != 9 || a.Blocks != 8 || a.Btime != 5 || a.Mtime != 7 || a.Writing {
		t.Errorf("%v, %+v", r.Errno, a)
	}
	if fault := verify(m.State); fault != "" {
		t.Error(fault)
	}
}
