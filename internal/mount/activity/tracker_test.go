package activity

import (
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/hanwen/go-fuse/v2/fuse"

	"github.com/benchfs/benchfs/internal/mount/names"
)

// fakeFS accepts creates, renames and unlinks.
type fakeFS struct {
	fuse.RawFileSystem
	tracker *Tracker
	last    uint64
}

func (d *fakeFS) Create(_ <-chan struct{}, in *fuse.CreateIn, name string, out *fuse.CreateOut) fuse.Status {
	d.last++
	out.NodeId, out.Fh = d.last, d.last
	d.tracker.names.Record(names.Dentry{Dir: in.NodeId, Name: name}, d.last, false)
	return fuse.OK
}

func (d *fakeFS) Tmpfile(c <-chan struct{}, in *fuse.CreateIn, out *fuse.CreateOut) fuse.Status {
	return d.Create(c, in, "", out)
}

func (d *fakeFS) Rename(_ <-chan struct{}, in *fuse.RenameIn, from, to string) fuse.Status {
	d.tracker.names.Rename(names.Dentry{Dir: in.NodeId, Name: from}, names.Dentry{Dir: in.Newdir, Name: to}, false)
	return fuse.OK
}

func (d *fakeFS) Unlink(_ <-chan struct{}, h *fuse.InHeader, name string) fuse.Status {
	d.tracker.names.Remove(names.Dentry{Dir: h.NodeId, Name: name})
	return fuse.OK
}

var inDir = fuse.InHeader{NodeId: 2, Pid: uint32(os.Getpid())}

// fixture is a mount with the directory /d.
type fixture struct {
	*Tracker
	fs   fuse.RawFileSystem
	file *os.File
}

func newFixture(t *testing.T) fixture {
	file, err := os.Create(t.TempDir() + "/journal")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = file.Close() })
	tracker := New("", names.NewTable(), MapFile(int(file.Fd())))
	tracker.names.Record(names.Dentry{Dir: fuse.FUSE_ROOT_ID, Name: "d"}, inDir.NodeId, true)
	return fixture{tracker, tracker.Wrap(&fakeFS{fuse.NewDefaultRawFileSystem(), tracker, inDir.NodeId}), file}
}

func (f fixture) create(name string) (handle uint64) {
	var out fuse.CreateOut
	f.fs.Create(nil, &fuse.CreateIn{InHeader: inDir}, name, &out)
	return out.Fh
}

func TestJournalKeepsUncommittedFiles(t *testing.T) {
	f := newFixture(t)
	write := func(name string) { f.fs.Release(nil, &fuse.ReleaseIn{Fh: f.create(name)}) }
	f.create("open")
	write("a")
	for _, step := range []struct {
		during string
		lost   []string
		err    error
		want   string
	}{
		{"b", nil, io.EOF, "/d/a /d/b /d/open"},
		{"c", nil, nil, "/d/c /d/open"},
		{"d", []string{"/d/c"}, nil, "/d/c /d/d /d/open"},
		{"e", []string{"/d/c"}, nil, "/d/c /d/e /d/open"},
	} {
		f.Trim(func() ([]string, error) {
			write(step.during)
			return step.lost, step.err
		})
		if got := strings.Join(ReadJournal(f.file), " "); got != step.want {
			t.Fatalf("%+v: journal = %s", step, got)
		}
	}
}

func TestReportFollowsRenamesAndUnlinks(t *testing.T) {
	f := newFixture(t)
	for _, name := range []string{"tmp", "removed"} {
		f.create(name)
	}
	f.fs.Unlink(nil, &inDir, "removed")
	f.fs.Rename(nil, &fuse.RenameIn{InHeader: inDir, Newdir: inDir.NodeId}, "tmp", "file")
	f.fs.Rename(nil, &fuse.RenameIn{NodeId: 1, Newdir: 1}, "d", "e")
	r := f.Finalize()
	if len(r.Open) != 1 || r.Open[0] != "/e/file" || len(r.Writers) != 1 || r.Writers[0].Parent != os.Getppid() {
		t.Errorf("report = %+v, want /e/file open by this process", r)
	}
	if _, status := f.fs.Write(nil, &fuse.WriteIn{}, nil); status != fuse.EROFS || f.create("late") != 0 {
		t.Errorf("a finalized mount accepts changes; write = %v", status)
	}
}

func TestLiveWriterIsNotEvicted(t *testing.T) {
	const unusedPID = 1 << 30
	f := newFixture(t)
	handle := f.create("f")
	var opens sync.WaitGroup
	for i := range uint32(2 * maxWriters) {
		opens.Go(func() { f.recordOpen(unusedPID+i, handle, handle) })
	}
	opens.Wait()
	if n := len(f.Report().Writers); n != maxWriters {
		t.Errorf("%d writers are listed, want %d", n, maxWriters)
	}
	if first := f.Report().Writers[0]; first.PID != os.Getpid() {
		t.Errorf("the oldest writer is %+v, want this process", first)
	}
}

func TestTmpfileIsOpenOnceLinked(t *testing.T) {
	f := newFixture(t)
	var out fuse.CreateOut
	f.fs.Tmpfile(nil, &fuse.CreateIn{InHeader: inDir}, &out)
	r := f.Report()
	if len(r.Open) != 0 || len(r.Writers) != 1 || r.Writers[0].Path != "/d/(O_TMPFILE)" {
		t.Errorf("report = %+v, want only a writer", r)
	}
	f.names.Record(names.Dentry{Dir: inDir.NodeId, Name: "linked"}, out.NodeId, false)
	r = f.Report()
	if !slices.Equal(r.Open, []string{"/d/linked"}) {
		t.Errorf("open files = %+v, want /d/linked", r.Open)
	}
}

func TestFinalizeRefusesMetadataChanges(t *testing.T) {
	f := newFixture(t)
	f.Finalize()
	for name, status := range map[string]fuse.Status{
		"Tmpfile":     f.fs.Tmpfile(nil, &fuse.CreateIn{}, &fuse.CreateOut{}),
		"Mknod":       f.fs.Mknod(nil, &fuse.MknodIn{}, "a", nil),
		"Mkdir":       f.fs.Mkdir(nil, &fuse.MkdirIn{}, "a", nil),
		"Link":        f.fs.Link(nil, &fuse.LinkIn{}, "a", nil),
		"Symlink":     f.fs.Symlink(nil, &inDir, "a", "b", nil),
		"Rename":      f.fs.Rename(nil, &fuse.RenameIn{}, "a", "b"),
		"Unlink":      f.fs.Unlink(nil, &inDir, "a"),
		"Rmdir":       f.fs.Rmdir(nil, &inDir, "a"),
		"SetAttr":     f.fs.SetAttr(nil, &fuse.SetAttrIn{}, nil),
		"SetXAttr":    f.fs.SetXAttr(nil, &fuse.SetXAttrIn{}, "user.a", nil),
		"RemoveXAttr": f.fs.RemoveXAttr(nil, &inDir, "user.a"),
	} {
		if status != fuse.EROFS {
			t.Errorf("%s = %v, want EROFS", name, status)
		}
	}
}

// fixedFile fails the test if a write would have to grow the file.
type fixedFile struct {
	*mappedFile
	t *testing.T
}

func (f fixedFile) WriteAt(p []byte, off int64) (int, error) {
	if !f.tryWrite(p, int(off)) {
		f.t.Fatalf("no room for %d bytes at %d", len(p), off)
	}
	return len(p), nil
}

func TestJournalGrowsOutsideLock(t *testing.T) {
	f := newFixture(t)
	f.journal.file = fixedFile{f.Tracker.file.(*mappedFile), t}
	for i := range 3000 {
		f.create(fmt.Sprintf("%0200d", i))
		if i%700 == 0 {
			f.Trim(func() ([]string, error) { return nil, nil })
		}
	}
}
