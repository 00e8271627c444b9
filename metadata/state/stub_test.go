package state

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/test/support/tier"
)

const stubbedSize = 10_000

func newTestStub(contents string) posix.Stub {
	return posix.Stub{Source: "s", Path: "p", Version: contents}
}

func newReleasedEntry(name string) command.ImportEntry {
	return command.ImportEntry{
		Name: name, Mode: syscall.S_IFREG | 0o644, Size: stubbedSize, Mtime: 7, Stub: newTestStub("imported"),
	}
}

func (c *client) importFile(name string) posix.Ino {
	c.t.Helper()
	c.must(&command.Import{Dir: posix.RootIno, Entries: []command.ImportEntry{newReleasedEntry(name)}})
	return c.m.mustFind(c.t, name)
}

func isNeverOpen(*posix.Attr) bool { return false }

// stubModel follows where the contents of one file are. A string stands for them, and is also the version of a stub.
type stubModel struct {
	*machine
	t      *testing.T
	random *rand.Rand
	ino    posix.Ino

	want    string                // what programs have written last
	chunks  string                // what the targets have
	written uint64                // the generation in which they got that
	copies  []command.ReleaseFile // that a drain has made
	fetches []*modelFetch         // also obsolete ones
	hosts   [2]*client
	drain   *client
	held    bool // a snapshot needs the chunks
}

type modelFetch struct {
	host     *client
	token    uint64
	contents string
	written  bool
}

func pickRecent[T any](r *rand.Rand, all []T) T { return all[len(all)-1-r.IntN(min(len(all), 2))] }

// runProgram takes a step that may change the file.
func (m *stubModel) runProgram(i int) {
	host := m.hosts[i]
	at := command.At{Dir: m.ino}
	switch m.random.IntN(8) {
	case 0:
		truncate := m.random.IntN(4) == 0
		if host.do(&command.OpenWrite{At: at, Truncate: truncate}).Errno == 0 && truncate {
			m.want = ""
		}
	case 1:
		if host.do(&command.SetAttr{At: at, Mask: command.SetSize, Size: stubbedSize}).Errno == 0 {
			m.modify()
		}
	case 2:
		if host.do(&command.AcquireWrite{Ino: m.ino, End: stubbedSize}).Errno == 0 {
			m.modify()
		}
	case 3:
		m.do(command.Header{}, &command.SessionEnd{Sessions: []uint64{host.Session}})
		m.hosts[i] = newClient(m.t, m.machine)
	default:
		g := m.FindGrant(m.ino, host.Session)
		host.report(command.WriteReport{
			Ino: m.ino, Generation: g.Generation, Modified: m.want != "", End: stubbedSize, Return: g.ID, Closes: 9,
			Unsynced: []command.Range{{End: stubbedSize}},
		})
	}
}

// modify changes a part of the file, so the chunks must have the rest.
func (m *stubModel) modify() {
	generation := m.stat(m.t, m.ino).Generation
	if command.IsEmptying(generation) && m.written != generation {
		m.chunks = ""
	}
	if m.chunks != m.want {
		m.t.Fatalf("a change of %q is applied to chunks with %q", m.want, m.chunks)
	}

	// An extension of an empty file stores nothing.
	if m.want != "" || len(m.FileStatus(m.ino).Holders) > 0 {
		m.want = fmt.Sprint("write ", m.index)
		m.chunks = m.want
		m.written = generation
	}
}

// moveData takes a step that programs must not notice.
func (m *stubModel) moveData(host *client) {
	f := m.FileStatus(m.ino)
	stub := m.StubStatus(m.ino, isNeverOpen).Stub
	switch step := m.random.IntN(20); {
	case step < 2:
		r := m.do(command.Header{}, &command.TakeSnapshot{Session: m.drain.Session, Roots: []command.At{root(".")}})
		if r.Errno == 0 {
			m.held = !f.Attr.Released
			copied := command.ReleaseFile{Ino: m.ino, DataVersion: f.Attr.DataVersion, Stub: newTestStub(m.want)}
			m.copies = append(m.copies, copied)
		} else if f.Attr.Released {
			m.t.Fatalf("snapshot of a released file: %v", r.Errno)
		}
	case step < 4:
		id, _ := m.FindWatchSnapshot(m.drain.Session, 0)
		m.do(command.Header{}, &command.EndSnapshot{ID: id})
		m.held = false
	case step < 7 && m.copies != nil:
		m.drain.must(&command.Release{Files: []command.ReleaseFile{pickRecent(m.random, m.copies)}})
	case step < 8 && m.copies != nil:
		r := command.Redirection{Ino: m.ino, Old: pickRecent(m.random, m.copies).Stub}
		r.New = r.Old
		r.New.Path = "stashed"
		m.drain.must(&command.Redirect{Files: []command.Redirection{r}})
	case step < 10:
		if r := host.do(&command.BeginFetch{Ino: m.ino}); r.Attr.Released {
			m.fetches = append(m.fetches, &modelFetch{host: host, token: r.Attr.Generation, contents: stub.Version})
		}
	case step < 14 && m.fetches != nil:
		x := pickRecent(m.random, m.fetches)
		if d, _ := m.DataState(m.ino); x.token >= d.MinToken {
			m.chunks = x.contents
			x.written = true
		}
	case step < 18 && m.fetches != nil:
		x := pickRecent(m.random, m.fetches)
		x.host.do(&command.EndFetch{Ino: m.ino, Generation: x.token, Abort: !x.written, Sparse: step == 17})
	case step == 18 && f.Attr.Released:
		m.do(command.Header{}, joinNodes(0, 1, 1, m.index<<32)) // after a power failure
		m.chunks = ""
	case step == 19 && f.Attr.Released && f.Data.End > 0:
		m.do(command.Header{}, &command.RecordLoss{Node: m.Map().Nodes[0].ID, Inos: []posix.Ino{m.ino}})
		m.chunks = "stale"
	}
	m.checkUnnoticed(f.Attr)
}

func (m *stubModel) checkUnnoticed(was posix.Attr) {
	a := m.stat(m.t, m.ino)
	if a.Size != was.Size || a.Mtime != was.Mtime || a.Ctime != was.Ctime || a.DataVersion != was.DataVersion {
		m.t.Fatalf("the attributes have changed from %+v to %+v", was, a)
	}
}

func (m *stubModel) runFence() {
	f := m.FileStatus(m.ino)
	if f.Fence == nil {
		return
	}

	truncatesAll := !f.Recover && !f.Deferred && (f.Attr.Released || f.Attr.Size == 0)
	if truncatesAll || f.EmptiedIn != 0 && f.EmptiedIn != m.written {
		m.chunks = ""
	}
	m.finishFence(m.ino, int64(min(len(m.chunks), 1))*stubbedSize)
	if f.Attr.Released {
		m.checkUnnoticed(f.Attr)
	}
}

func (m *stubModel) check() {
	switch s := m.StubStatus(m.ino, isNeverOpen); {
	case s.Attr.Released && s.Stub.Version != m.want:
		m.t.Fatalf("the stub has %q, want %q", s.Stub.Version, m.want)
	case s.Attr.Released && m.held:
		m.t.Fatal("a snapshot has lost its chunks")
	case s.Attr.Released && m.chunks != "" && !s.Fetching && !m.HasFence(m.ino):
		m.t.Fatalf("nothing will free the chunks with %q", m.chunks)
	case !s.Attr.Released && s.Attr.Size > 0 && m.chunks != m.want:
		m.t.Fatalf("the chunks have %q, want %q", m.chunks, m.want)
	}
	if problem := checkInvariants(m.State); problem != "" {
		m.t.Fatal(problem)
	}
}

func TestReleasedFileKeepsItsContents(t *testing.T) {
	for _, store := range []string{"memory", "disk"} {
		t.Run(store, func(t *testing.T) {
			m := &stubModel{machine: newMachine(), t: t, want: "imported"}
			m.random = rand.New(rand.NewPCG(tier.Seed(t), uint64(len(store))))
			steps := 20_000
			reopen := func() {
				s, err := Read(bytes.NewReader(encode(t, m.Freeze())))
				if err != nil {
					t.Fatal(err)
				}
				m.State = s
			}
			if store == "disk" {
				disk := newDiskMachine(t)
				m.machine = disk.machine
				reopen = disk.reopen
				steps = 2000
			}

			m.do(command.Header{}, joinNodes(0, 1, 1, 1))
			m.hosts = [2]*client{newClient(t, m.machine), newClient(t, m.machine)}
			m.drain = newClient(t, m.machine)
			m.drain.must(&command.LockSource{Source: "s"})
			m.ino = m.drain.importFile("f")

			moves := 0
			for step := range steps {
				wasReleased := m.stat(t, m.ino).Released
				switch i := m.random.IntN(10); i {
				case 0, 1:
					m.runProgram(i)
				case 2, 3:
					m.runFence()
				default:
					m.moveData(m.hosts[i%2])
				}
				if step%250 == 0 {
					reopen()
				}
				m.check()
				if m.stat(t, m.ino).Released != wasReleased {
					moves++
				}
			}
			if moves < steps/4000 {
				t.Errorf("the data has moved only %d times", moves)
			}
		})
	}
}

func TestSourceLockShutsOutEarlierCommands(t *testing.T) {
	m := newMachine()
	old, successor := newClient(t, m), newClient(t, m)
	sourceLock := &command.LockSource{Source: "s"}
	file := command.Redirection{Ino: old.importFile("f"), Old: newTestStub("imported"), New: newTestStub("moved")}
	redirect := &command.Redirect{Files: []command.Redirection{file}}
	release := &command.Release{Files: []command.ReleaseFile{{Stub: file.New}}}
	old.must(sourceLock)

	for i, step := range []struct {
		from *client
		seq  uint64
		cmd  command.Command
		want syscall.Errno
	}{
		{successor, 4, sourceLock, 0},
		{old, 8, redirect, command.ErrSourceNotLocked},
		{old, 9, release, command.ErrSourceNotLocked},
		{successor, 1, sourceLock, 0},
		{successor, 2, redirect, command.ErrSourceNotLocked},
		{successor, 3, release, command.ErrSourceNotLocked},
		{successor, 5, redirect, 0},
	} {
		if r := m.do(command.Header{Session: step.from.Session, Seq: step.seq}, step.cmd); r.Errno != step.want {
			t.Errorf("step %d: %v, want %v", i, r.Errno, step.want)
		}
	}
}

func TestSuspectIsNotReleased(t *testing.T) {
	m := newMachine()
	m.data().cluster.FeatureVersion = version.FeatureRelease
	drain, host := newClient(t, m), newClient(t, m)
	drain.must(&command.UpdateDirtyMarkers{Track: true})
	drain.must(&command.LockSource{Source: "s"})
	ino := host.must(&command.Create{At: root("f"), Write: true}).Attr.Ino
	m.do(command.Header{}, &command.SessionEnd{Sessions: []uint64{host.Session}})
	m.finishFence(ino, stubbedSize)

	file := command.ReleaseFile{Ino: ino, DataVersion: m.stat(t, ino).DataVersion, Stub: newTestStub("")}
	for want := range 2 {
		if r := drain.must(&command.Release{Files: []command.ReleaseFile{file}}); r.Applied != want {
			t.Errorf("%d files were released, want %d", r.Applied, want)
		}
		drain.must(&command.UpdateDirtyMarkers{Accept: true})
	}
}

func TestImport(t *testing.T) {
	m := newMachine()
	c := newClient(t, m)
	c.must(&command.SetAttr{At: root("."), Mask: command.SetUID | command.SetMode, UID: 5, Mode: 0o2555})
	c.must(&command.SetQuota{UID: 5, Limit: Usage{Bytes: stubbedSize + 1}})
	try := func(entries ...command.ImportEntry) command.Result {
		return c.do(&command.Import{Dir: posix.RootIno, Entries: entries})
	}
	entries := []command.ImportEntry{
		newReleasedEntry("file"),
		{Name: "empty", Mode: syscall.S_IFREG, Mtime: 1, Stub: newTestStub("")},
		{Name: "dir", Mode: syscall.S_IFDIR | 0o500, Mtime: 2},
		{Name: "link", Mode: syscall.S_IFLNK | 0o777, Mtime: 3, Size: 1, Target: "x"},
		{Name: "fifo", Mode: syscall.S_IFIFO | 0o666, Mtime: 4},
	}

	c.Cred.UID = 6
	if r := try(entries...); r.Errno != syscall.EACCES {
		t.Errorf("import into another user's directory: %v", r.Errno)
	}
	c.Cred.UID = 5
	existing := newReleasedEntry("dir")
	if r := try(append(entries, existing, newReleasedEntry("too large"))...); r.Applied != len(entries)+1 {
		t.Fatalf("%d entries were applied: %v", r.Applied, r.Errno)
	}
	for i, e := range entries {
		a := m.stat(t, m.mustFind(t, e.Name))
		if a.Mode != e.Mode || a.Size != e.Size || a.Mtime != e.Mtime || a.Released != (i == 0) {
			t.Errorf("%s has %+v", e.Name, a)
		}
	}
	if a := m.stat(t, posix.RootIno); a.Mtime != 0 {
		t.Errorf("the directory has got the mtime %d", a.Mtime)
	}

	for e, want := range map[command.ImportEntry]syscall.Errno{
		newReleasedEntry("too large"):               syscall.EDQUOT,
		newReleasedEntry(".."):                      syscall.EINVAL,
		newReleasedEntry("dir/x"):                   syscall.EINVAL,
		newReleasedEntry("a\x00"):                   syscall.EINVAL,
		newReleasedEntry(strings.Repeat("x", 256)):  syscall.ENAMETOOLONG,
		{Name: "x", Mode: syscall.S_IFREG, Size: 1}: syscall.EINVAL,
		{Name: "x", Mode: syscall.S_IFLNK}:          syscall.EINVAL,
		{Name: "x", Mode: syscall.S_IFBLK}:          syscall.EINVAL,
	} {
		if r := try(e); r.Errno != want {
			t.Errorf("import of %+v: %v, want %v", e, r.Errno, want)
		}
	}
}

func TestListStubsOnDisk(t *testing.T) {
	m := newDiskMachine(t)
	c := newClient(t, m.machine)
	var got, want []posix.Ino
	for i := range 7 {
		want = append(want, c.importFile(fmt.Sprint(i)))
		if i == 3 {
			m.reopen()
		}
	}

	for from := posix.RootIno; from != 0; {
		var page []StubStatus
		page, from = m.ListStubs("s", from, 3, isNeverOpen)
		for _, s := range page {
			got = append(got, s.Attr.Ino)
		}
	}
	if !slices.Equal(got, want) {
		t.Errorf("listed %v, want %v", got, want)
	}
}

// Whatever makes the chunks of a fetch doubtful discards them, and leaves the file as it was.
func TestRecoveryVoidsFetch(t *testing.T) {
	for name, disturb := range map[string]func(*machine, posix.Ino){
		"forced quorum": func(m *machine, _ posix.Ino) { m.FenceLostHistory() },
		"load": func(m *machine, ino posix.Ino) {
			m.data().manifest.Set(ManifestChunk{Ino: ino, Version: 2, Length: stubbedSize})
			m.VerifyManifest(map[posix.Ino][]FoundChunk{ino: {{Version: 1, Length: 1}}})
		},
		"fsck": func(m *machine, ino posix.Ino) {
			m.commit(&command.AcceptLoss{Inos: []posix.Ino{ino}})
			m.commit(&command.Repair{Truncate: []posix.Ino{ino}})
		},
		"collection": func(m *machine, ino posix.Ino) {
			m.commit(&command.Unlink{At: root("f")})
			m.commit(&command.PurgeInodes{Inos: []posix.Ino{ino}})
		},
	} {
		m := newMachine()
		c := newClient(t, m)
		ino := c.importFile("f")
		begun := c.must(&command.BeginFetch{Ino: ino}).Attr
		disturb(m, ino)

		r := c.do(&command.EndFetch{Ino: ino, Generation: begun.Generation})
		f := m.FileStatus(ino)
		if r.Errno != command.ErrFetchVoid || f.Fence == nil || f.Attr.DataVersion != begun.DataVersion {
			t.Errorf("%s: the fetch ends with %v, and leaves %+v", name, r.Errno, f)
		}
		if problem := checkInvariants(m.State); problem != "" {
			t.Errorf("%s: %s", name, problem)
		}
	}
}
