package state

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

var testLayout = placement.Layout{ChunkBytes: 4 << 20, Replicas: 1}

// machine wraps a State with a log index and a clock that advance with each command.
type machine struct {
	*State
	index uint64
}

func newMachine() *machine { return &machine{State: New(testLayout)} }

func (m *machine) do(h command.Header, cmd command.Command) command.Result {
	m.index++
	m.Plan(cmd, 0)
	return m.Apply(m.index, &command.Entry{Header: h, Now: posix.Time(m.index * 1000), Cmd: cmd})
}

func root(path string) command.At { return command.At{Dir: posix.RootIno, Path: path} }

// client sends commands in a session with consecutive sequence numbers.
type client struct {
	t *testing.T
	m *machine
	command.Header
}

func newClient(t *testing.T, m *machine) *client {
	return &client{
		t, m, command.Header{Session: m.do(command.Header{}, &command.SessionOpen{Client: t.Name()}).Session},
	}
}

func (c *client) do(cmd command.Command) command.Result {
	c.Seq++
	c.Acked = c.Seq - 1
	return c.m.do(c.Header, cmd)
}

// must is like do, but fails the test if the command fails.
func (c *client) must(cmd command.Command) command.Result {
	c.t.Helper()
	r := c.do(cmd)
	if r.Errno != 0 {
		c.t.Fatalf("%s %+v: %v", cmd.Kind(), cmd, r.Errno)
	}
	return r
}

func (c *client) report(w command.WriteReport) posix.Attr {
	c.t.Helper()
	c.must(&command.ReportWrites{Files: []command.WriteReport{w}})
	return c.m.FileStatus(w.Ino).Attr
}

func (m *machine) stat(t *testing.T, ino posix.Ino) posix.Attr {
	t.Helper()
	f, e := m.Lookup(command.At{Dir: ino}, true, &posix.Cred{}, 0)
	if e != 0 {
		t.Fatalf("stat inode %d: %v", ino, e)
	}
	return f.Attr
}

func TestRetryIsIdempotent(t *testing.T) {
	m := newMachine()
	h := command.Header{Session: m.do(command.Header{}, &command.SessionOpen{}).Session, Seq: 1}
	first := m.do(h, &command.Mkdir{At: root("d"), Mode: 0o755})
	m.do(command.Header{}, &command.SetAttr{At: root("d"), Mask: command.SetMode, Mode: 0o700})
	if again := m.do(h, &command.Mkdir{At: root("d"), Mode: 0o755}); again != first || first.Errno != 0 {
		t.Errorf("retry = %+v, want %+v", again, first)
	}
	h.Seq = 2
	failed := m.do(h, &command.Unlink{At: root("x")})
	m.do(command.Header{}, &command.Create{At: root("x")})
	if again := m.do(h, &command.Unlink{At: root("x")}); again != failed || failed.Errno != syscall.ENOENT {
		t.Errorf("retry of a failed command = %v, want %v", again.Errno, failed.Errno)
	}
	h.Seq, h.Acked = 3, 2
	m.do(h, &command.ReportWrites{})
	h.Seq = 1
	if r := m.do(h, &command.Mkdir{At: root("e")}); r.Errno != syscall.ESTALE {
		t.Errorf("duplicate of an acknowledged command = %v, want ESTALE", r.Errno)
	}
	if n := m.data().results.Len(); n != 1 {
		t.Errorf("%d results cached, want only that of seq 3", n)
	}
}

func TestUnacknowledgedResultsAreBounded(t *testing.T) {
	m := newMachine()
	h := command.Header{Session: m.do(command.Header{}, &command.SessionOpen{}).Session}
	for h.Seq < maxCachedResults {
		h.Seq++
		if r := m.do(h, &command.ReportWrites{}); r.Errno != 0 {
			t.Fatalf("seq %d: %v", h.Seq, r.Errno)
		}
	}
	h.Seq++
	if r := m.do(h, &command.ReportWrites{}); r.Errno != syscall.EAGAIN {
		t.Errorf("command over the limit = %v, want EAGAIN", r.Errno)
	}
	h.Acked = 1
	if r := m.do(h, &command.ReportWrites{}); r.Errno != 0 {
		t.Errorf("after an acknowledgement: %v", r.Errno)
	}
}

func TestOvertakenCommandIsAdmitted(t *testing.T) {
	m := newMachine()
	h := command.Header{Session: m.do(command.Header{}, &command.SessionOpen{}).Session}
	for h.Seq = 2; h.Seq < maxCachedResults+2; h.Seq++ {
		m.do(h, &command.ReportWrites{})
	}
	h.Seq = 1
	if r := m.do(h, &command.ReportWrites{}); r.Errno != 0 {
		t.Errorf("oldest command: %v", r.Errno)
	}
}

func TestEndedSession(t *testing.T) {
	m := newMachine()
	c, other := newClient(t, m), newClient(t, m)
	if r := other.do(&command.SessionEnd{Sessions: []uint64{c.Session}}); r.Errno != syscall.EPERM {
		t.Errorf("ending another client's session = %v, want EPERM", r.Errno)
	}
	c.must(&command.SessionEnd{Sessions: []uint64{c.Session}})
	if r := c.do(&command.Mkdir{At: root("d")}); r.Errno != syscall.ESTALE {
		t.Errorf("command of an ended session: %v", r.Errno)
	}
	if all := m.Sessions(); len(all) != 1 || all[0] != (Session{other.Session, t.Name()}) {
		t.Errorf("sessions %+v", all)
	}
}

func TestRemovedDirectory(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	d := c.must(&command.Mkdir{At: root("d"), Mode: 0o755}).Attr.Ino
	c.must(&command.Unlink{At: root("d"), Dir: true})
	c.must(&command.Create{At: root("f")})
	for name, e := range map[string]syscall.Errno{
		"mkdir":   c.do(&command.Mkdir{At: command.At{Dir: d, Path: "x"}}).Errno,
		"create":  c.do(&command.Create{At: command.At{Dir: d, Path: "x"}}).Errno,
		"rename":  c.do(&command.Rename{Old: root("f"), New: command.At{Dir: d, Path: "x"}}).Errno,
		"symlink": c.do(&command.Symlink{At: command.At{Dir: d, Path: "x"}, Target: "y"}).Errno,
	} {
		if e != syscall.ENOENT {
			t.Errorf("%s in a removed directory: %v", name, e)
		}
	}
	if a := m.stat(t, d); a.Nlink != 0 {
		t.Errorf("nlink %d", a.Nlink)
	}
	if p, e := m.ReadDir(d, &posix.Cred{}, "", 9, false); e != 0 || len(p.Entries) != 0 || !p.End ||
		p.Parent != posix.RootIno {
		t.Errorf("readdir = %+v, %v", p, e)
	}
	m.do(command.Header{}, &command.PurgeInodes{Inos: []posix.Ino{d}})
	if _, e := m.ReadDir(d, &posix.Cred{}, "", 9, false); e != syscall.ESTALE {
		t.Errorf("readdir of a collected directory: %v", e)
	}
	if _, e := m.Lookup(command.At{Dir: d, Path: "x"}, false, &posix.Cred{}, 0); e != syscall.ESTALE {
		t.Errorf("lookup in a collected directory: %v", e)
	}
}

func TestLimits(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	f := c.must(&command.Create{At: root("f")}).Attr.Ino
	m.data().inodes.edit(f).Nlink = posix.LinkMax
	if r := c.do(&command.Link{Old: root("f"), New: root("g")}); r.Errno != syscall.EMLINK {
		t.Errorf("link beyond LinkMax = %v, want EMLINK", r.Errno)
	}
	for i := range 20 {
		r := c.do(&command.SetXattr{
			At: root("f"), Name: fmt.Sprintf("user.%d", i), Value: make([]byte, posix.XattrSizeMax),
		})
		if fits := i < maxXattrBytes/posix.XattrSizeMax-1; fits != (r.Errno == 0) ||
			!fits && r.Errno != syscall.ENOSPC {
			t.Errorf("attribute %d: %v", i, r.Errno)
		}
	}
	if r := c.do(&command.Create{At: root("a\x00b")}); r.Errno != syscall.EINVAL {
		t.Errorf("NUL in a name: %v", r.Errno)
	}
	if r := c.do(&command.Create{At: root("/a\x00b")}); r.Errno != syscall.EINVAL {
		t.Errorf("NUL in an absolute path: %v", r.Errno)
	}
	if r := c.do(&command.Create{At: root("x"), Layout: placement.Layout{Replicas: 4}}); r.Errno != syscall.EINVAL {
		t.Errorf("4 replicas: %v", r.Errno)
	}
}

func TestLayoutIsInherited(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	c.must(&command.Mkdir{At: root("d"), Mode: 0o755})
	c.must(&command.SetAttr{At: root("d"), Mask: command.SetLayout, Layout: placement.Layout{Replicas: 3}})
	c.must(&command.Mkdir{At: root("d/e"), Mode: 0o755})
	for path, want := range map[string]placement.Layout{
		"f":     testLayout,
		"d/f":   {ChunkBytes: testLayout.ChunkBytes, Replicas: 3},
		"d/e/f": {ChunkBytes: testLayout.ChunkBytes, Replicas: 3},
	} {
		if r := c.must(&command.Create{At: root(path)}); r.Layout != want {
			t.Errorf("%s: %+v, want %+v", path, r.Layout, want)
		}
	}
	if r := c.must(&command.Create{
		At: root("d/g"), Layout: placement.Layout{ChunkBytes: 512},
	}); r.Layout != (placement.Layout{ChunkBytes: 512, Replicas: 3}) {
		t.Errorf("explicit chunk size: %+v", r.Layout)
	}
	if r := c.do(&command.SetAttr{At: root("f"), Mask: command.SetLayout}); r.Errno != syscall.ENOTDIR {
		t.Errorf("layout of a file: %v", r.Errno)
	}
}

func TestReadDirPages(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	var want []string
	for i := range 25 {
		want = append(want, fmt.Sprintf("%c%d", "!.-az"[i%5], i))
		c.must(&command.Create{At: root(want[i])})
	}
	slices.Sort(want)
	var got []string
	for after, end := "", false; !end; {
		p, e := m.ReadDir(posix.RootIno, &posix.Cred{}, after, 4, true)
		if e != 0 || len(p.Attrs) != len(p.Entries) {
			t.Fatalf("readdir after %q: %d attributes of %d, %v", after, len(p.Attrs), len(p.Entries), e)
		}
		for i, d := range p.Entries {
			if p.Attrs[i].Ino != d.Ino {
				t.Errorf("%s: inode %d, attributes of %d", d.Name, d.Ino, p.Attrs[i].Ino)
			}
			got = append(got, d.Name)
		}
		after, end = got[len(got)-1], p.End
		c.do(&command.Unlink{At: root(after)}) // the cursor must survive the removal of its entry
	}
	if !slices.Equal(got, want) {
		t.Errorf("got %s, want %s", strings.Join(got, " "), strings.Join(want, " "))
	}
	c.must(&command.Mkdir{At: root("d"), Mode: 0o744})
	if _, e := m.ReadDir(m.mustFind(t, "d"), &posix.Cred{UID: 1}, "", 4, true); e != syscall.EACCES {
		t.Errorf("attributes without search permission = %v, want EACCES", e)
	}
}

func (m *machine) mustFind(t *testing.T, path string) posix.Ino {
	t.Helper()
	f, e := m.Lookup(root(path), true, &posix.Cred{}, 0)
	if e != 0 {
		t.Fatalf("lookup %s: %v", path, e)
	}
	return f.Attr.Ino
}

// TestConcurrentUse reads and snapshots a state while it changes, for the race detector.
func TestConcurrentUse(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	c.must(&command.Mkdir{At: root("d"), Mode: 0o755})
	var wg sync.WaitGroup
	stop := make(chan struct{})
	for range 2 {
		wg.Go(func() {
			for n := 0; ; n++ {
				select {
				case <-stop:
					return
				default:
					m.Lookup(root(fmt.Sprintf("d/%d", n%100)), false, &posix.Cred{}, posix.R)
					m.ReadDir(posix.RootIno, &posix.Cred{}, "", 100, true)
					m.CollectableOrphans(0, 10, func(*posix.Attr) bool { return false })
				}
			}
		})
	}
	for i := range 300 {
		f := c.must(&command.Create{At: root(fmt.Sprintf("d/%d", i)), Mode: 0o644, Write: true}).Attr
		if i%30 == 0 {
			s := m.Freeze()
			wg.Go(func() { encode(t, s) })
		}
		c.report(command.WriteReport{Ino: f.Ino, Modified: true, End: 1, Closes: 1})
		if i%2 == 0 {
			c.must(&command.Unlink{At: root(fmt.Sprintf("d/%d", i))})
			c.m.do(command.Header{}, &command.PurgeInodes{Inos: []posix.Ino{f.Ino}})
		}
	}
	close(stop)
	wg.Wait()
	if n := m.Inodes(); n != 2+150 {
		t.Errorf("%d inodes", n)
	}
}

// TestOpenOrphan checks the arguments and the effect of Open's hold callback for unlinked inodes.
func TestOpenOrphan(t *testing.T) {
	m := newMachine()
	h := command.Header{Session: m.do(command.Header{}, &command.SessionOpen{}).Session}
	created := m.do(h, &command.Create{At: root("f"), Mode: 0o644, Write: true})
	m.do(h, &command.Unlink{At: root("f")})
	at := command.At{Dir: created.Attr.Ino}
	open := func(want bool) syscall.Errno {
		_, e := m.Open(at, true, &posix.Cred{}, posix.R, func(ino posix.Ino, referenced bool) bool {
			if ino != at.Dir || referenced != want {
				t.Errorf("hold(%d, %t), want hold(%d, %t)", ino, referenced, at.Dir, want)
			}
			return referenced
		})
		return e
	}
	if e := open(true); e != 0 {
		t.Errorf("open of a file that has a writer: %v", e)
	}
	m.do(h, &command.ReportWrites{Files: []command.WriteReport{{Ino: at.Dir, Closes: 1}}})
	if e := open(false); e != syscall.ESTALE {
		t.Errorf("open of an unreferenced orphan: %v, want %v", e, syscall.ESTALE)
	}
}

func (s *State) data() *tables { return reveal(s.hidden) }
