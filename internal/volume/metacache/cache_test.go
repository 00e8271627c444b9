package metacache

import (
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

const testTerm = 1

func newRenewed() *Cache {
	c := New(0)
	c.Renew(time.Now(), time.Hour, testTerm)
	return c
}

// leader serves a cache from a real state machine.
type leader struct {
	*state.State
	cache   *Cache
	session uint64
	nextIno posix.Ino
	inos    []posix.Ino
	shared  uint8 // bit i: directories whose number is i modulo 8 are not delegated exclusively
}

func (l *leader) apply(cmd command.Command) command.Result {
	return l.Apply(1, &command.Entry{Session: l.session, Cmd: cmd})
}

func (l *leader) fetch(at command.At) {
	ticket := l.cache.Begin()
	f, errno := l.Lookup(at, true, &posix.Cred{}, 0)
	r := &wire.LookupReply{Attr: f.Attr, Layout: f.Layout, Link: f.Link, Term: testTerm}
	if errno == 0 && f.Attr.Nlink > 0 {
		r.Caps = wire.CapAttrs
	}
	if at.Path != "" && (errno == 0 || errno == syscall.ENOENT) {
		r.Caps |= wire.CapName
	}
	l.cache.PutLookup(ticket, at, r)
}

func (l *leader) list(dir posix.Ino, after string) {
	ticket := l.cache.Begin()
	if p, errno := l.ReadDir(dir, &posix.Cred{}, after, 2, true); errno == 0 {
		l.cache.PutPage(ticket, &wire.ReadDirRequest{Dir: dir, After: after}, &wire.ReadDirReply{
			Entries: p.Entries, Attrs: p.Attrs, Layouts: p.Layouts, Parent: p.Parent, End: p.End,
			DirCaps: wire.CapCache, Caps: slices.Repeat([]wire.Caps{wire.CapCache}, len(p.Attrs)), Term: testTerm,
		})
	}
}

var names = []string{"a", "b", "c"}

var xattrNames = []string{"user.x", posix.XattrACLAccess, posix.XattrACLDefault, posix.XattrCapability}

// testACL is u::rwx,u:1:rwx,g::r-x,m::rwx,o::--- in the format of the extended attribute.
var testACL = []byte{
	2, 0, 0, 0,
	0x01, 0, 7, 0, 255, 255, 255, 255,
	0x02, 0, 7, 0, 1, 0, 0, 0,
	0x04, 0, 5, 0, 255, 255, 255, 255,
	0x10, 0, 7, 0, 255, 255, 255, 255,
	0x20, 0, 0, 0, 255, 255, 255, 255,
}

func (l *leader) drawCommand(t *rapid.T) command.Command {
	ino := func() posix.Ino { return rapid.SampledFrom(l.inos).Draw(t, "ino") }
	at := func() command.At {
		at := command.At{Dir: ino(), Path: rapid.SampledFrom(names).Draw(t, "name")}
		l.fetch(command.At{Dir: at.Dir})
		if rapid.IntRange(0, 3).Draw(t, "lookup") > 0 {
			l.fetch(at)
		}
		return at
	}
	mode := rapid.SampledFrom([]posix.Mode{0o777, 0o700, 0o1777, 0o2775, 0o500}).Draw(t, "mode")
	switch rapid.IntRange(0, 11).Draw(t, "kind") {
	case 0:
		return &command.Create{At: at(), Mode: syscall.S_IFREG | mode, Umask: 0o22, Exclusive: true, Write: true}
	case 1, 6:
		return &command.Mkdir{At: at(), Mode: mode, Umask: 0o2}
	case 2:
		return &command.Symlink{At: at(), Target: "target"}
	case 3:
		return &command.Unlink{At: at(), Dir: rapid.Bool().Draw(t, "dir")}
	case 4, 7:
		return &command.Rename{Old: at(), New: at(), Flags: rapid.Uint32Range(0, 2).Draw(t, "flags")}
	case 5:
		return &command.Link{Old: command.At{Dir: ino()}, New: at()}
	case 8:
		return &command.Create{At: at(), Mode: syscall.S_IFIFO | mode, Exclusive: true}
	case 9:
		name := rapid.SampledFrom(xattrNames).Draw(t, "xattr")
		flags := rapid.Uint32Range(0, 2).Draw(t, "flags")
		return &command.SetXattr{At: command.At{Dir: ino()}, Name: name, Value: testACL, Flags: flags}
	case 10:
		return &command.RemoveXattr{At: command.At{Dir: ino()}, Name: rapid.SampledFrom(xattrNames).Draw(t, "xattr")}
	}
	mask := rapid.Uint32Range(0, 255).Draw(t, "mask") &^ command.SetSize
	return &command.SetAttr{
		At: command.At{Dir: ino()}, NoFollow: true, Mask: mask, Mode: mode, UID: 1, GID: 1, Atime: 3, Mtime: 4,
	}
}

// mutate applies a command as a mount does, and reports whether the cache has predicted it.
func (l *leader) mutate(t *rapid.T) (predicted bool) {
	op := command.Op{
		Cmd: l.drawCommand(t), Cred: posix.Cred{UID: rapid.Uint32Range(0, 1).Draw(t, "uid")}, Time: 1, Ino: l.nextIno,
	}
	var errno syscall.Errno
	for {
		r := l.cache.Apply(&op, func(l placement.Layout) placement.Layout { return l })
		if r.Touched != nil {
			if res := l.apply(&command.Batch{Ops: []command.Op{op}}); res.Errno != 0 {
				t.Fatalf("the leader refused the predicted %#v: %v", op.Cmd, res.Errno)
			}
			if r.Attr.Ino == l.nextIno {
				l.inos, l.nextIno = append(l.inos, l.nextIno), l.nextIno+1
			}
			return true
		}
		if r.Groups {
			op.Cred.Groups = []uint32{1}
			continue
		}
		if r.Xattr != "" {
			value, _ := l.GetXattr(r.Unknown, true, &posix.Cred{}, r.Xattr)
			l.cache.PutXattr(l.cache.Begin(), r.Unknown.Dir, r.Xattr, value)
			continue
		}
		errno = r.Errno
		if r.Missing.Dir == 0 {
			break
		}
		if l.shared>>(r.Missing.Dir%8)&1 != 0 {
			if l.reserve(r.Missing, op.Cmd) {
				continue
			}
			break
		}
		ticket := l.cache.Begin()
		if res := l.apply(&command.Delegate{Dir: r.Missing.Dir}); res.Errno != 0 {
			break
		} else if !l.cache.AddDelegation(ticket, &res) {
			t.Fatalf("delegation of %d not accepted", r.Missing.Dir)
		}
	}
	res := l.Apply(1, &command.Entry{Session: l.session, Cred: op.Cred, Cmd: op.Cmd})
	if errno != 0 && res.Errno != errno {
		t.Fatalf("%#v fails with %v in the cache, and with %v at the leader", op.Cmd, errno, res.Errno)
	}
	for _, m := range l.Modifications() {
		if m.Returned {
			l.cache.EndDelegation(m.Ino)
		}
		l.cache.Invalidate(m.Ino, m.Name)
	}
	return false
}

// reserve reports whether it has added a reservation for cmd.
func (l *leader) reserve(at command.At, cmd command.Command) (added bool) {
	l.cache.AddShare(l.cache.Begin(), new(l.apply(&command.Delegate{Dir: at.Dir, Shared: true})))
	req := l.cache.PlanReservation(at, cmd)
	f, errno := l.Lookup(at, true, &posix.Cred{}, 0)
	if req == nil || errno == 0 && !req.Existing || errno != 0 && !req.Absent || f.Attr.Mode.IsDir() {
		return false
	}
	r := wire.LookupReply{Attr: f.Attr, Layout: f.Layout, Link: f.Link, Term: testTerm, Caps: wire.CapExcl}
	if errno == 0 {
		r.Caps |= wire.CapName | wire.CapAttrs
	}
	l.cache.PutReservation(l.cache.Begin(), at, &r)
	return true
}

// check compares everything that the cache knows with the state.
func (l *leader) check(t *rapid.T) {
	for _, ino := range l.inos {
		for _, name := range append([]string{""}, names...) {
			got, _, ok := l.cache.Lookup(ino, name)
			want, _ := l.Lookup(command.At{Dir: ino, Path: name}, true, &posix.Cred{}, 0)
			got.Attr.Version = want.Attr.Version
			if ok && (got.Attr != want.Attr || got.Link != "" && got.Link != want.Link ||
				got.Attr.Mode.IsRegular() && got.Layout != want.Layout) {
				t.Fatalf("inode %d, entry %q:\n got %+v\nwant %+v", ino, name, got, want)
			}
		}
		for _, name := range xattrNames {
			want, _ := l.GetXattr(command.At{Dir: ino}, true, &posix.Cred{}, name)
			if _, got, ok := l.cache.Xattr(ino, name); ok && !slices.Equal(got, want) {
				t.Fatalf("inode %d, %s = %v, want %v", ino, name, got, want)
			}
		}
		want, _ := l.ReadDir(ino, &posix.Cred{}, "", 0, false)
		if got := l.cache.List(ino, ""); got != nil &&
			(!slices.Equal(got.Entries, want.Entries) || got.Parent != want.Parent) {
			t.Fatalf("listing of %d = %+v, want %+v", ino, got, want)
		}
	}
}

// Whatever the cache predicts succeeds on the leader, with the same result.
func TestAgainstStateMachine(t *testing.T) {
	predicted := 0
	rapid.Check(t, func(t *rapid.T) {
		l := &leader{
			State: state.New(placement.Layout{ChunkBytes: 1 << 20, Replicas: 1}), cache: newRenewed(),
			inos: []posix.Ino{posix.RootIno}, shared: rapid.Uint8().Draw(t, "shared"),
		}
		l.session = l.apply(&command.SessionOpen{}).Session
		l.nextIno = l.apply(&command.ReserveInos{}).FirstIno
		for range 200 {
			dir := rapid.SampledFrom(l.inos).Draw(t, "dir")
			switch rapid.IntRange(0, 9).Draw(t, "action") {
			case 7:
				l.cache.Seal()
			case 8:
				l.list(dir, rapid.SampledFrom([]string{"", "b"}).Draw(t, "after"))
			case 9:
				l.cache.EndDelegation(dir)
				l.apply(&command.Batch{Ops: []command.Op{{Cmd: &command.ReturnDelegation{Dir: dir}}}})
			default:
				if l.mutate(t) {
					predicted++
				}
			}
			l.check(t)
		}
	})
	if predicted < 100 {
		t.Errorf("only %d operations were predicted", predicted)
	}
}

// Others can have a name, and know its inode, as soon as its change is committed.
func TestSealEndsUsedReservations(t *testing.T) {
	old, renamed := command.At{Dir: posix.RootIno, Path: "a"}, command.At{Dir: posix.RootIno, Path: "b"}
	for _, sealed := range []bool{false, true} {
		l := &leader{State: state.New(placement.Layout{ChunkBytes: 1 << 20, Replicas: 1}), cache: newRenewed()}
		l.session = l.apply(&command.SessionOpen{}).Session
		l.fetch(command.At{Dir: posix.RootIno})
		check := func(op command.Op, want bool) {
			if r := l.cache.Apply(&op, (&placement.Map{}).WritableLayout); (r.Touched != nil) != want {
				t.Errorf("sealed = %t: %v predicted = %t", sealed, op.Cmd.Kind(), !want)
			}
		}
		create := &command.Create{At: old, Mode: syscall.S_IFREG, Exclusive: true, Write: true}
		l.reserve(old, create)
		l.reserve(renamed, &command.Mkdir{At: renamed})
		check(command.Op{Cmd: create, Ino: 2}, true)
		if sealed {
			l.cache.Seal()
		}
		check(command.Op{Cmd: &command.SetAttr{At: command.At{Dir: 2}, Mask: command.SetMode}}, !sealed)
		check(command.Op{Cmd: &command.Rename{Old: old, New: renamed}}, !sealed)
		check(command.Op{Cmd: &command.Mkdir{At: renamed}, Ino: 3}, sealed)
	}
}

// A reply must not bring back a reservation that has ended, but other events in a busy directory must not void it.
func TestOvertakenReservation(t *testing.T) {
	at := command.At{Dir: posix.RootIno, Path: "a"}
	for _, tt := range []struct {
		name  string
		event func(*Cache)
		want  bool
	}{
		{"recall", func(c *Cache) { c.RecallName(at) }, false},
		{"own command", func(c *Cache) { c.Invalidate(at.Dir, at.Path) }, false},
		{"return", func(c *Cache) { c.EndDelegation(at.Dir) }, false},
		{"other name revoked", func(c *Cache) { c.Revoke(&wire.Revocation{Ino: at.Dir, Name: "b"}) }, true},
	} {
		l := &leader{State: state.New(placement.Layout{ChunkBytes: 1 << 20, Replicas: 1}), cache: newRenewed()}
		l.session = l.apply(&command.SessionOpen{}).Session
		l.fetch(command.At{Dir: at.Dir})
		share := l.apply(&command.Delegate{Dir: at.Dir, Shared: true})
		l.cache.AddShare(l.cache.Begin(), &share)
		ticket := l.cache.Begin()
		tt.event(l.cache)
		l.cache.AddShare(l.cache.Begin(), &share)
		l.cache.PutReservation(ticket, at, &wire.LookupReply{Term: testTerm, Caps: wire.CapExcl})
		if _, got := l.cache.findReserved(at); got != tt.want {
			t.Errorf("%s: reserved = %t, want %t", tt.name, got, tt.want)
		}
	}
}

// The leader may rebuild any pool but the directory's without copying its data.
func TestCreateInOtherPoolIsNotPredicted(t *testing.T) {
	l := &leader{State: state.New(placement.Layout{ChunkBytes: 1 << 20, Replicas: 1}), cache: newRenewed()}
	l.session = l.apply(&command.SessionOpen{}).Session
	at := command.At{Dir: posix.RootIno, Path: "f"}
	l.cache.AddDelegation(l.cache.Begin(), new(l.apply(&command.Delegate{Dir: at.Dir})))
	l.fetch(at)
	for _, degraded := range []bool{true, false} {
		m := &placement.Map{Unavailable: [placement.MaxReplicas]bool{degraded}}
		op := command.Op{Cmd: &command.Create{At: at, Mode: syscall.S_IFREG, Exclusive: true, Write: true}, Ino: 2}
		if r := l.cache.Apply(&op, m.WritableLayout); (r.Touched == nil) != degraded {
			t.Fatalf("degraded = %t: %+v", degraded, r)
		}
	}
}

// Each event, whether it overtakes a response or follows it, makes the cached result unusable.
func TestLeaseEnds(t *testing.T) {
	const dir, file = 7, 8
	for name, event := range map[string]func(*Cache){
		"name revoked":      func(c *Cache) { c.Revoke(&wire.Revocation{Ino: dir, Name: "f"}) },
		"file revoked":      func(c *Cache) { c.Revoke(&wire.Revocation{Ino: file, Take: wire.CapRead}) },
		"directory revoked": func(c *Cache) { c.Revoke(&wire.Revocation{Ino: dir, Take: wire.CapChildren}) },
		"own change":        func(c *Cache) { c.Invalidate(file, "") },
		"new term":          func(c *Cache) { c.Renew(time.Now(), time.Hour, testTerm+1) },
		"unknown outcome":   func(c *Cache) { c.Suspend() },
		"lapse":             func(*Cache) { time.Sleep(time.Hour) },
		"lease of an earlier term": func(c *Cache) {
			time.Sleep(time.Hour)
			c.Renew(time.Now(), time.Hour, testTerm-1)
		},
	} {
		for _, overtakes := range []bool{false, true} {
			synctest.Test(t, func(t *testing.T) {
				c := newRenewed()
				ticket := c.Begin()
				if overtakes {
					event(c)
				}
				c.PutLookup(ticket, command.At{Dir: dir, Path: "f"}, &wire.LookupReply{
					Attr: posix.Attr{Ino: file, Nlink: 1, Parent: dir},
					Caps: wire.CapName | wire.CapAttrs, Term: testTerm,
				})
				if _, _, ok := c.Lookup(dir, "f"); ok == overtakes {
					t.Errorf("%s: overtakes=%t, cached=%t", name, overtakes, ok)
				}
				event(c)
				if _, _, ok := c.Lookup(dir, "f"); ok {
					t.Errorf("%s: still cached", name)
				}
			})
		}
	}
}

func TestSizeIsBounded(t *testing.T) {
	c := newRenewed()
	for ino := range posix.Ino(2 * minInodeLimit) {
		c.PutLookup(c.Begin(), command.At{Dir: ino + 1}, &wire.LookupReply{
			Attr: posix.Attr{Ino: ino + 1, Nlink: 1}, Caps: wire.CapAttrs, Term: testTerm,
		})
	}
	if n := len(c.nodes); n > minInodeLimit || n < minInodeLimit/2 {
		t.Errorf("%d inodes are cached, want up to %d", n, minInodeLimit)
	}
}

// A removal in flight concerns only the files of its own directory.
func TestOpenDuringRemoval(t *testing.T) {
	const dir, other, file = 7, 8, 9
	c := newRenewed()
	c.PutLookup(c.Begin(), command.At{Dir: file},
		&wire.LookupReply{Attr: posix.Attr{Ino: file, Nlink: 1, Parent: dir}, Caps: wire.CapAttrs, Term: testTerm})
	for in, want := range map[posix.Ino]bool{dir: false, 0: false, other: true} {
		end := c.BeginRemoval(in)
		if got := c.Open(file, func(*Inode) bool { return true }); got != want {
			t.Errorf("open during a removal in %d = %t, want %t", in, got, want)
		}
		end()
	}
}

// Without CapRead, a directory keeps the entries that CapName protects, and its attributes for a second.
func TestBusyDirectory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const dir, file = 7, 8
		c, busy := newRenewed(), posix.Attr{Ino: dir, Mode: syscall.S_IFDIR, Nlink: 2}
		c.PutPage(c.Begin(), &wire.ReadDirRequest{Dir: dir}, &wire.ReadDirReply{
			Entries: []posix.Dirent{{Name: "f", Ino: file}}, Attrs: []posix.Attr{{Ino: file, Nlink: 1, Parent: dir}},
			Layouts: make([]placement.Layout, 1), Caps: []wire.Caps{wire.CapCache}, DirCaps: wire.CapCache,
			End: true, Term: testTerm,
		})
		_, lent, _ := c.Lookup(dir, "absent")
		if until := c.Revoke(&wire.Revocation{Ino: dir, Take: wire.CapRead}); lent.Name != 0 || !until.IsZero() {
			t.Errorf("the kernel has an absent name for %v, and the revocation waits until %v", lent.Name, until)
		}
		c.PutLookup(c.Begin(), command.At{Dir: dir}, &wire.LookupReply{Attr: busy, Caps: wire.CapAuth, Term: testTerm})
		for _, tt := range []struct {
			after time.Duration
			name  string
			want  bool
		}{{0, "absent", false}, {0, "", true}, {maxLag, "", false}, {0, "f", true}} {
			time.Sleep(tt.after)
			if _, ttl, ok := c.Lookup(dir, tt.name); ok != tt.want || tt.name == "" && ttl.Attr > maxLag {
				t.Errorf("%+v: cached = %t for %v", tt, ok, ttl)
			}
		}
	})
}

func TestListedNameIsNotAbsent(t *testing.T) {
	for _, page := range []wire.ReadDirReply{
		{Term: testTerm + 1, DirCaps: wire.CapCache}, {Term: testTerm}, {Term: testTerm, DirCaps: wire.CapAuth},
	} {
		c, req := newRenewed(), &wire.ReadDirRequest{Dir: 1}
		c.PutPage(c.Begin(), req, &wire.ReadDirReply{End: true, DirCaps: wire.CapCache, Term: testTerm})
		page.Entries = []posix.Dirent{{Name: "new", Ino: 2}}
		c.PutPage(c.Begin(), req, &page)
		if _, _, ok := c.Lookup(1, "new"); ok {
			t.Errorf("%+v: the name is still cached as absent", page)
		}
	}
}

// Only attributes that may lag survive another session's change of an entry, whichever arrives first.
func TestRevocationInContendedDirectory(t *testing.T) {
	const dir, file = 7, 8
	entry, chmod := wire.Revocation{Ino: dir, Name: "f"}, wire.Revocation{Ino: dir, Take: wire.CapAuth}
	for _, tt := range []struct {
		caps wire.Caps
		r    wire.Revocation
		want bool
	}{{wire.CapAuth, entry, true}, {wire.CapAttrs, entry, false}, {wire.CapAuth, chmod, false}} {
		for _, overtakes := range []bool{false, true} {
			synctest.Test(t, func(t *testing.T) {
				c, a := newRenewed(), posix.Attr{Ino: dir, Mode: syscall.S_IFDIR, Nlink: 2}
				put := func(ticket Ticket, name string, a posix.Attr, caps wire.Caps) {
					r := &wire.LookupReply{Attr: a, Caps: caps, Term: testTerm}
					c.PutLookup(ticket, command.At{Dir: dir, Path: name}, r)
				}
				put(c.Begin(), "", a, wire.CapAuth)
				if c.MayAddDelegation(dir) {
					t.Error("a contended directory would be requested")
				}
				time.Sleep(maxLag)
				ticket := c.Begin()
				if overtakes {
					c.Revoke(&tt.r)
				}
				put(ticket, "", a, tt.caps)
				put(ticket, "f", posix.Attr{Ino: file, Nlink: 1, Parent: dir}, wire.CapName|wire.CapAttrs)
				if !overtakes {
					c.Revoke(&tt.r)
				}
				_, _, hasAttr := c.Lookup(dir, "")
				if _, _, hasName := c.Lookup(dir, "f"); hasAttr != tt.want || hasName && tt.r == entry {
					t.Errorf("%+v, overtakes=%t: attributes %t, name %t", tt, overtakes, hasAttr, hasName)
				}
			})
		}
	}
}

func TestContendedDirectoryIsListedOnceSettled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, dir := newRenewed(), posix.Attr{Ino: 7, Mode: syscall.S_IFDIR, Nlink: 2}
		r := &wire.LookupReply{Attr: dir, Caps: wire.CapAuth, Term: testTerm}
		c.PutLookup(c.Begin(), command.At{Dir: dir.Ino}, r)
		c.Invalidate(dir.Ino, "created")
		for _, want := range []bool{false, true} {
			var list bool
			for range 3 {
				list, _ = c.CountMiss(dir.Ino)
			}
			time.Sleep(settleTime)
			if list != want {
				t.Errorf("list = %t, want %t", list, want)
			}
		}
	})
}
