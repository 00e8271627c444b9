package state

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// TestLocks runs scripts of "OWNER TYPE START END" steps. TYPE is r, w or u for fcntl(2) locks and
// upper case for flock(2) locks. Odd owners belong to the first session and even owners to the
// second. remaining lists the locks held at the end.
func TestLocks(t *testing.T) {
	for _, tt := range []struct {
		script    string
		want      syscall.Errno // result of the last step
		remaining string
	}{
		{"1 w 0 9", 0, "1w0-9"},
		{"1 w 0 9; 2 r 9 9", syscall.EBUSY, "1w0-9"},
		{"1 w 0 9; 3 r 0 0", syscall.EBUSY, "1w0-9"},
		{"1 w 0 9; 2 w 10 19", 0, "1w0-9 2w10-19"},
		{"1 r 0 9; 2 r 5 19", 0, "1r0-9 2r5-19"},
		{"1 r 0 9; 2 r 5 19; 1 w 0 4", 0, "1w0-4 1r5-9 2r5-19"},
		{"1 r 0 9; 2 r 5 19; 1 w 0 5", syscall.EBUSY, "1r0-9 2r5-19"},
		{"1 w 0 9; 1 u 3 5", 0, "1w0-2 1w6-9"},
		{"1 w 0 9; 1 r 3 5", 0, "1w0-2 1r3-5 1w6-9"},
		{"1 w 0 9; 1 w 10 19", 0, "1w0-19"},
		{"1 w 0 4; 1 w 10 19; 1 w 5 9", 0, "1w0-19"},
		{"1 w 0 4; 1 r 5 9", 0, "1w0-4 1r5-9"},
		{"1 w 0 9; 1 u 0 9; 2 w 0 9", 0, "2w0-9"},
		{"1 w 5 9223372036854775807; 1 u 9 9", 0, "1w5-8 1w10-9223372036854775807"},
		{"1 W 0 9; 2 w 0 9", 0, "1W0-9 2w0-9"},
		{"1 W 0 9; 2 R 0 9", syscall.EBUSY, "1W0-9"},
		{"1 W 0 9; 1 w 0 9; 1 u 0 9", 0, "1W0-9"},
		{"1 w 5 4", syscall.EINVAL, ""},
		{"1 w -1 4", syscall.EINVAL, ""},
	} {
		t.Run(tt.script, func(t *testing.T) {
			m := newMachine()
			var sessions [2]uint64
			for i := range sessions {
				sessions[i] = m.do(command.Header{}, &command.SessionOpen{}).Session
			}
			ino := m.do(command.Header{}, &command.Create{At: root("f"), Exclusive: true}).Attr.Ino
			var last syscall.Errno
			for line := range strings.SplitSeq(tt.script, ";") {
				c := command.Lock{Ino: ino}
				var kind string
				if _, err := fmt.Sscan(line, &c.Owner, &kind, &c.Start, &c.End); err != nil {
					t.Fatal(err)
				}
				c.Type, c.Flock = uint8(strings.Index("urw", strings.ToLower(kind))), kind < "a"
				last = m.do(command.Header{Session: sessions[(c.Owner+1)%2]}, &c).Errno
			}
			if got := formatLocks(m); last != tt.want || got != tt.remaining {
				t.Errorf("got %v, locks %q; want %v, %q", last, got, tt.want, tt.remaining)
			}
			var b bytes.Buffer
			if _, err := m.Freeze().WriteTo(&b); err != nil {
				t.Fatal(err)
			}
			again, err := Read(&b)
			if err != nil {
				t.Fatal(err)
			}
			if got := formatLocks(&machine{State: again}); got != tt.remaining {
				t.Errorf("a snapshot holds %q, want %q", got, tt.remaining)
			}
			m.do(command.Header{}, &command.SessionEnd{Sessions: sessions[:]})
			if got := formatLocks(m); got != "" {
				t.Errorf("locks %q remain after their sessions ended", got)
			}
		})
	}
}

func formatLocks(m *machine) string {
	var all []string
	m.data().locks.Scan(func(l lock) bool {
		kind := "urw"[l.Type : l.Type+1]
		if l.Flock {
			kind = strings.ToUpper(kind)
		}
		all = append(all, fmt.Sprintf("%d%s%d-%d", l.Owner, kind, l.Start, l.End))
		return true
	})
	return strings.Join(all, " ")
}

// TestPurgeReleasesLocks checks that purging an inode releases its locks.
func TestPurgeReleasesLocks(t *testing.T) {
	m := newMachine()
	h := command.Header{Session: m.do(command.Header{}, &command.SessionOpen{}).Session}
	ino := m.do(h, &command.Create{At: root("f"), Exclusive: true}).Attr.Ino
	m.do(h, &command.Lock{Ino: ino, Type: command.WriteLock, End: posix.FileSizeMax})
	m.do(h, &command.Unlink{At: root("f")})
	m.do(command.Header{}, &command.PurgeInodes{Inos: []posix.Ino{ino}})
	if got := formatLocks(m); got != "" {
		t.Errorf("locks %q remain on a purged inode", got)
	}
}

// TestCourtesyLocks expires a session whose owner holds bytes 0-9 for writing and 20-29 for reading.
func TestCourtesyLocks(t *testing.T) {
	take := func(kind uint8, at int64) func(*machine, command.Header, posix.Ino) {
		return func(m *machine, h command.Header, ino posix.Ino) {
			if e := m.do(h, &command.Lock{Ino: ino, Owner: 1, Type: kind, Start: at, End: at}).Errno; e != 0 {
				t.Errorf("a courtesy lock blocks byte %d: %v", at, e)
			}
			m.do(h, &command.Lock{Ino: ino, Owner: 1, End: posix.FileSizeMax})
		}
	}
	for _, tt := range []struct {
		name      string
		meanwhile func(*machine, command.Header, posix.Ino)
		kept      bool
	}{
		{"other range", take(command.WriteLock, 10), true},
		{"shared range", take(command.ReadLock, 20), true},
		{"reader", take(command.ReadLock, 9), false},
		{"writer", take(command.WriteLock, 29), false},
		{"too old", func(m *machine, h command.Header, _ posix.Ino) {
			later := m.data().listCourtesyLocks(posix.RootIno + 1)[0].since + posix.Time(maxCourtesyAge) + 1
			m.Apply(m.index, &command.Entry{Now: later, Cmd: &command.SessionEnd{Sessions: []uint64{h.Session}}})
		}, false},
		{"too many", func(m *machine, h command.Header, ino posix.Ino) {
			for i := range int64(maxCourtesyLocks - 1) {
				m.data().locks.Set(lock{
					session: h.Session,
					Ino:     ino, Type: command.ReadLock, Start: 100 + i, End: 100 + i,
				})
			}
			m.do(command.Header{}, &command.SessionEnd{Sessions: []uint64{h.Session}})
		}, false},
	} {
		m := newMachine()
		open := func() command.Header {
			return command.Header{Session: m.do(command.Header{}, &command.SessionOpen{}).Session}
		}
		old := open()
		ino := m.do(old, &command.Create{At: root("f"), Exclusive: true}).Attr.Ino
		m.do(old, &command.Lock{Ino: ino, Owner: 1, Type: command.WriteLock, End: 9})
		m.do(old, &command.Lock{Ino: ino, Owner: 1, Type: command.ReadLock, Start: 20, End: 29})
		m.do(old, &command.Lock{Ino: posix.RootIno, Type: command.ReadLock})
		m.do(command.Header{}, &command.SessionEnd{Sessions: []uint64{old.Session}})
		if len(m.data().listCourtesyLocks(posix.RootIno)) != 1 {
			t.Error("a lock of the root directory cannot be reclaimed")
		}
		other := open() // releases it, so that only the file's locks remain
		m.do(other, &command.ReclaimLocks{Ino: posix.RootIno, Sessions: []uint64{old.Session}})
		m.do(other, &command.Lock{Ino: posix.RootIno, Type: command.Unlock})
		var b bytes.Buffer
		_, writeErr := m.Freeze().WriteTo(&b)
		restored, err := Read(&b)
		if err != nil || writeErr != nil {
			t.Fatal(writeErr, err)
		}
		m.State = restored
		tt.meanwhile(m, open(), ino)
		e := m.do(open(), &command.ReclaimLocks{Ino: ino, Owner: 1, Sessions: []uint64{old.Session}}).Errno
		if got := formatLocks(m); tt.kept && (e != 0 || got != "1w0-9 1r20-29") ||
			!tt.kept && (e != syscall.ENOLCK || got != "") {
			t.Errorf("%s: reclaim = %v, locks %q; want kept = %t", tt.name, e, got, tt.kept)
		}
	}
}

// TestLocksWaitForFences checks that only the locks of a session with unfenced writes are held back.
func TestLocksWaitForFences(t *testing.T) {
	for _, how := range []string{"revoked", "expired", "closed", "reclaimed"} {
		m := newMachine()
		open := func() command.Header {
			return command.Header{Session: m.do(command.Header{}, &command.SessionOpen{}).Session}
		}
		create := func(h command.Header, name string) posix.Ino {
			return m.do(h, &command.Create{At: root(name), Exclusive: true, Write: name == "data"}).Attr.Ino
		}
		h := open()
		data, l := create(h, "data"), command.Lock{Ino: create(h, "lock"), Type: command.WriteLock}
		m.do(h, &l)
		end := &command.SessionEnd{Sessions: []uint64{h.Session}}
		switch how {
		case "revoked":
			m.do(command.Header{}, &command.RevokeWrites{Ino: data, Session: h.Session})
			l.Type = command.ReadLock
		case "expired":
			m.do(command.Header{}, end)
			h = open()
		case "closed":
			m.do(h, end)
			h = open()
		case "reclaimed":
			m.do(command.Header{}, end)
			h, l.Type = open(), command.Unlock
			m.do(h, &command.ReclaimLocks{Ino: l.Ino, Sessions: end.Sessions})
		}
		unrelated := m.do(open(), &command.Lock{Ino: data, Type: command.WriteLock}).Errno
		before := m.do(h, &l).Errno
		m.do(command.Header{},
			&command.FinishFence{Ino: data, Generation: m.FileStatus(data).Attr.Generation, TokenOnly: true})
		if after := m.do(h, &l).Errno; unrelated != 0 || before != ErrDelegated || after != 0 ||
			m.FileStatus(data).Fence == nil {
			t.Errorf("%s: unrelated lock = %v, before the token = %v, after it = %v", how, unrelated, before, after)
		}
	}
}

func (t *tables) listCourtesyLocks(ino posix.Ino) []courtesyLock {
	return slices.DeleteFunc(t.courtesy.Items(), func(l courtesyLock) bool { return l.Ino != ino })
}

func TestLockDelegation(t *testing.T) {
	m := newMachine()
	var a, b, expired command.Header
	for _, h := range []*command.Header{&a, &b, &expired} {
		h.Session = m.do(command.Header{}, &command.SessionOpen{}).Session
	}
	ino := m.do(a, &command.Create{At: root("f"), Exclusive: true}).Attr.Ino
	m.do(expired, &command.Lock{Ino: ino, Owner: 1, Type: command.ReadLock})
	m.do(command.Header{}, &command.SessionEnd{Sessions: []uint64{expired.Session}})
	const read, write = command.ReadLock, command.WriteLock
	delegate := func(kind uint8) command.Command { return &command.DelegateLocks{Ino: ino, Type: kind} }
	lockAs := func(owner uint64, kind uint8) command.Command {
		return &command.Lock{Ino: ino, Owner: owner, Type: kind, End: posix.FileSizeMax}
	}
	for i, step := range []struct {
		by   command.Header
		cmd  command.Command
		want syscall.Errno
	}{
		{a, delegate(write), syscall.EBUSY}, // spares the courtesy lock
		{a, lockAs(1, write), 0},
		{b, delegate(read), syscall.EBUSY},
		{a, delegate(write), 0},           // replaces the lock of owner 1
		{a, lockAs(0, command.Unlock), 0}, // no owner can release the delegation
		{b, lockAs(1, read), command.ErrLockDelegated},
		{b, delegate(read), syscall.EBUSY},
		{a, lockAs(0, read), 0},
		{a, &command.ReturnLocks{Ino: ino}, 0}, // and its return releases no owner's lock
		{b, lockAs(1, write), syscall.EBUSY},
		{b, delegate(read), 0},
		{command.Header{}, &command.SessionEnd{Sessions: []uint64{b.Session}}, 0},
		{a, &command.ReclaimLocks{Ino: ino, Sessions: []uint64{b.Session}}, syscall.ENOLCK},
		{a, &command.ReclaimLocks{Ino: ino, Sessions: []uint64{b.Session}, Delegation: true}, 0},
	} {
		if got := m.do(step.by, step.cmd).Errno; got != step.want {
			t.Errorf("step %d: got %v, want %v", i, got, step.want)
		}
		m.restoreFromSnapshot(t)
	}
}

func (m *machine) restoreFromSnapshot(t *testing.T) {
	t.Helper()
	restored, err := Read(bytes.NewReader(encode(t, m.Freeze())))
	if err != nil {
		t.Fatal(err)
	}
	m.State = restored
}

func TestMountIsRegisteredUntilItsSessionEnds(t *testing.T) {
	m := newMachine()
	h := command.Header{Session: m.do(command.Header{}, &command.SessionOpen{}).Session}
	for i, step := range []struct {
		by   command.Header
		cmd  command.Command
		want bool
	}{
		{command.Header{}, &command.RegisterMount{}, false},
		{h, &command.RegisterMount{}, true},
		{command.Header{Session: h.Session, Seq: 1}, &command.Mkdir{At: root("d")}, true},
		{command.Header{}, &command.SessionEnd{Sessions: []uint64{h.Session}}, false},
	} {
		m.do(step.by, step.cmd)
		m.restoreFromSnapshot(t)
		if got := m.HasMounts(); got != step.want {
			t.Errorf("step %d: HasMounts() = %t, want %t", i, got, step.want)
		}
	}
}
