package fusefs

import (
	"fmt"
	"math"
	"os"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
	"github.com/benchfs/benchfs/internal/mount/ioprofile"
	"github.com/benchfs/benchfs/internal/mount/names"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
)

const rootID = fuse.FUSE_ROOT_ID

// testMount calls the handlers of a mount of /job as the kernel would, on a simulated cluster. It has no
// leases and no page cache.
type testMount struct {
	*FS
	t       *testing.T
	cluster *simulate.Cluster
	other   *client.FS // root on another host
}

// uncachedKernel has nothing to invalidate.
type uncachedKernel struct{ kcache.Notifier }

func (uncachedKernel) InodeNotify(uint64, int64, int64) fuse.Status { return fuse.OK }
func (uncachedKernel) EntryNotify(uint64, string) fuse.Status       { return fuse.OK }

func withMount(t *testing.T, cfg Config, test func(*testing.T, testMount)) {
	synctest.Test(t, func(t *testing.T) {
		c := simulate.Up(t, 1, 1, 64<<10)
		defer c.Down()
		other, err := client.Dial(t.Context(), client.Config{
			Servers: c.Addrs(), Transport: c.Net.Node("other"), Cred: &client.Cred{}, Umask: new(client.Mode),
		})
		must(t, err)
		defer other.Close()
		must(t, other.Mkdir("job", 0o777))
		own := c.Client()
		defer own.Close()
		cfg.Volume, cfg.Subdir, cfg.Cache, cfg.Log = volume.Unwrap(own), "job", kcache.Direct, zap.NewNop()
		f := New(cfg)
		f.conn.Notifier = uncachedKernel{}
		must(t, f.findRoot(t.Context()))
		f.configure(&Options{})
		must(t, f.primeStatFS(t.Context()))
		test(t, testMount{f, t, c, other})
	})
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func expect[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("%s = %v, want %v", what, got, want)
	}
}

func (m testMount) ok(status fuse.Status) {
	m.t.Helper()
	expect(m.t, "status", status, fuse.OK)
}

func on(node uint64) fuse.InHeader { return fuse.InHeader{NodeId: node} }

func (m testMount) create(name string) (out fuse.CreateOut) {
	m.t.Helper()
	m.ok(m.Create(nil, &fuse.CreateIn{InHeader: on(rootID), Flags: unix.O_RDWR, Mode: 0o666, Umask: 0o27}, name, &out))
	return out
}

func (m testMount) write(file fuse.CreateOut, in fuse.WriteIn, data string) {
	m.t.Helper()
	in.NodeId, in.Fh, in.Size = file.NodeId, file.Fh, uint32(len(data))
	n, status := m.Write(nil, &in, []byte(data))
	m.ok(status)
	expect(m.t, "bytes written", n, in.Size)
	m.ok(m.Flush(nil, &fuse.FlushIn{InHeader: on(file.NodeId), Fh: file.Fh}))
}

func (m testMount) readElsewhere(name string) string {
	m.t.Helper()
	data, err := m.other.ReadFile("job/" + name)
	must(m.t, err)
	return string(data)
}

// A handler that takes node ID 1 for the cluster's root would escape from the mounted directory.
func TestRequestsStayInSubdir(t *testing.T) {
	withMount(t, Config{}, func(t *testing.T, m testMount) {
		before, err := m.other.Stat("/")
		must(t, err)
		var e fuse.EntryOut
		file := m.create("old")
		m.ok(m.Rename(nil, &fuse.RenameIn{InHeader: on(rootID), Newdir: rootID}, "old", "file"))
		m.ok(m.Link(nil, &fuse.LinkIn{InHeader: on(rootID), Oldnodeid: file.NodeId}, "link", &e))
		m.ok(m.Lookup(nil, new(on(rootID)), "file", &e))
		expect(t, "links", e.Nlink, 2)
		expect(t, "mode", e.Mode, syscall.S_IFREG|0o640)
		m.ok(m.Unlink(nil, new(on(rootID)), "link"))
		m.ok(m.Mknod(nil, &fuse.MknodIn{InHeader: on(rootID), Mode: syscall.S_IFIFO}, "fifo", &e))
		m.ok(m.Symlink(nil, new(on(rootID)), "file", "symlink", &e))
		target, _ := m.Readlink(nil, new(on(e.NodeId)))
		expect(t, "target", string(target), "file")
		m.ok(m.Mkdir(nil, &fuse.MkdirIn{InHeader: on(rootID)}, "dir", &e))
		m.ok(m.Rmdir(nil, new(on(rootID)), "dir"))
		m.ok(m.Lookup(nil, new(on(rootID)), "..", &e))
		expect(t, "parent of the root", e.NodeId, rootID)
		m.Forget(rootID, 1)

		buf := make([]byte, 16)
		m.ok(m.SetXAttr(nil, &fuse.SetXAttrIn{InHeader: on(rootID)}, "user.a", []byte("xyz")))
		n, status := m.GetXAttr(nil, new(on(rootID)), "user.a", buf[:2])
		expect(t, "status for a short buffer", status, fuse.ERANGE)
		expect(t, "required size", n, 3)
		n, _ = m.ListXAttr(nil, new(on(rootID)), buf)
		expect(t, "attribute names", string(buf[:n]), "user.a\x00")
		m.ok(m.RemoveXAttr(nil, new(on(rootID)), "user.a"))

		var a fuse.AttrOut
		var x fuse.StatxOut
		set := fuse.SetAttrInCommon{InHeader: on(rootID), Valid: fuse.FATTR_MTIME, Mtime: math.MaxUint64, Mtimensec: 7}
		m.ok(m.SetAttr(nil, &fuse.SetAttrIn{SetAttrInCommon: set}, &a))
		m.ok(m.GetAttr(nil, &fuse.GetAttrIn{InHeader: on(rootID)}, &a))
		expect(t, "inode", a.Ino, uint64(m.root))
		m.ok(m.Statx(nil, &fuse.StatxIn{InHeader: on(rootID)}, &x))
		expect(t, "mtime before 1970", x.Mtime, fuse.SxTime{Sec: math.MaxUint64, Nsec: 7})
		expect(t, "has a birth time", x.Btime.Sec != 0, true)

		after, err := m.other.Stat("/")
		must(t, err)
		expect(t, "the cluster's root", *after.Sys().(*client.Attr), *before.Sys().(*client.Attr))
	})
}

func TestProfileCountsEachRequestOnce(t *testing.T) {
	table, saved := names.NewTable(), t.TempDir()+"/profile"
	cfg := Config{Names: table, Profile: ioprofile.New(ioprofile.Config{File: saved, Names: table})}
	withMount(t, cfg, func(t *testing.T, m testMount) {
		file := m.create("old")
		m.write(file, fuse.WriteIn{}, "data")
		read := &fuse.ReadIn{InHeader: on(file.NodeId), Fh: file.Fh, Offset: 1, Size: 8, ReadFlags: fuse.READ_LOCKOWNER}
		result, status := m.Read(nil, read, make([]byte, read.Size))
		m.ok(status)
		result.Done()
		m.ok(m.Statx(nil, &fuse.StatxIn{InHeader: on(rootID)}, &fuse.StatxOut{}))
		m.ok(m.Rename(nil, &fuse.RenameIn{InHeader: on(rootID), Newdir: rootID}, "old", "new"))
		m.ok(m.Unlink(nil, new(on(rootID)), "new"))
		_, status = m.GetXAttr(nil, new(on(rootID)), drainXattr, nil)
		m.ok(status)
	})
	data, err := os.ReadFile(saved)
	must(t, err)
	p, err := ioprofile.Parse(data)
	must(t, err)
	expect(t, "final", p.Final, true)
	expect(t, "total", p.Total, ioprofile.Usage{Requests: 7, ReadBytes: 3, WriteBytes: 4, Time: p.Total.Time})
	for _, op := range []string{"create", "write", "close", "read", "getattr", "rename", "unlink"} {
		expect(t, op, p.Ops[op].Count, 1)
	}
}

func TestForgetCountsLookups(t *testing.T) {
	withMount(t, Config{}, func(t *testing.T, m testMount) {
		var e fuse.EntryOut
		m.ok(m.Mkdir(nil, &fuse.MkdirIn{InHeader: on(rootID)}, "dir", &e))
		m.ok(m.Lookup(nil, new(on(rootID)), "dir", &e))
		m.ok(m.Lookup(nil, new(on(rootID)), "dir", &e))
		m.Forget(e.NodeId, 2)
		expect(t, "referenced inodes", len(m.inodes.list()), 2)
		m.Forget(e.NodeId, 1)
		m.Forget(rootID, 1)
		if left := m.inodes.list(); len(left) != 1 || left[0].id != fuse.FUSE_ROOT_ID {
			t.Errorf("inodes = %v, want only the root", left)
		}
	})
}

func TestNodesFollowNames(t *testing.T) {
	withMount(t, Config{}, func(t *testing.T, m testMount) {
		lookUp := func(name string) uint64 {
			var e fuse.EntryOut
			m.ok(m.Lookup(nil, new(on(rootID)), name, &e))
			return e.NodeId
		}
		first := m.create("a").NodeId
		m.ok(m.Rename(nil, &fuse.RenameIn{InHeader: on(rootID), Newdir: rootID}, "a", "b"))
		expect(t, "node after our own rename", lookUp("b"), first)
		must(t, m.other.Link("job/b", "job/link"))
		expect(t, "node of another client's hard link", lookUp("link"), first)

		must(t, m.other.Rename("job/b", "job/c"))
		second := lookUp("c")
		expect(t, "has a new node after another client's rename", second != first, true)
		expect(t, "inode of the new node", m.ino(second), m.ino(first))
		synctest.Wait()
		expect(t, "node of the open file once its former name is dropped", lookUp("c"), first)

		m.Forget(first, 4)
		m.Forget(second, 1)
		expect(t, "nodes left", len(m.inodes.list()), 1)
		expect(t, "names left", len(m.inodes.byName), 0)
	})
}

func TestSeekInDirectory(t *testing.T) {
	withMount(t, Config{}, func(t *testing.T, m testMount) {
		names := []string{".", ".."}
		for i := range 5000 {
			names = append(names, fmt.Sprintf("%04d", i))
		}
		_, err := m.other.CreateMany("job", names[dotEntries:], 0o644)
		must(t, err)
		var dir fuse.OpenOut
		m.ok(m.OpenDir(nil, &fuse.OpenIn{InHeader: on(rootID)}, &dir))
		defer m.ReleaseDir(&fuse.ReleaseIn{Fh: dir.Fh})
		check := func(off uint64) {
			var got []string
			in := &fuse.ReadIn{InHeader: on(rootID), Fh: dir.Fh, Offset: off}
			m.ok(m.listDir(nil, in, func(e fuse.DirEntry, _ *posix.Attr) bool {
				got = append(got, e.Name)
				return e.Off == off+uint64(len(got))
			}))
			if !slices.Equal(got, names[off:]) {
				t.Errorf("the %d entries from offset %d differ from the %d wanted", len(got), off, len(names[off:]))
			}
		}
		for _, off := range []uint64{4500, 1, 2000, 5002, 3} {
			check(off)
		}
		expect(t, "has several pages", len(m.handles.dir(dir.Fh).pages) > 2, true)
		must(t, m.other.Remove("job/0000"))
		names = slices.Delete(names, 2, 3)
		check(0)
	})
}

func TestOpenAfterOwnCloseIsCached(t *testing.T) {
	withMount(t, Config{}, func(t *testing.T, m testMount) {
		m.cfg.Cache, m.conn.Kernel = kcache.Auto, kcache.NewKernel(math.MaxUint64, maxRequestBytes, kcache.PageSize)
		file := m.create("file")
		isCached := func() bool {
			var out fuse.OpenOut
			m.ok(m.Open(nil, &fuse.OpenIn{InHeader: on(file.NodeId)}, &out))
			m.Release(nil, &fuse.ReleaseIn{Fh: out.Fh})
			return out.OpenFlags&fuse.FOPEN_DIRECT_IO == 0
		}
		// This handle, which the kernel does not know of, stands for a close that is not committed yet.
		pending, err := m.cfg.Volume.Open(t.Context(), &posix.Cred{}, m.at(file.NodeId, ""), os.O_WRONLY, 0, 0)
		must(t, err)
		defer pending.Close()
		m.write(file, fuse.WriteIn{}, "data")
		expect(t, "cached before the close", isCached(), false)
		m.Release(nil, &fuse.ReleaseIn{Fh: file.Fh})
		expect(t, "cached after the close", isCached(), true)
		theirs, err := m.other.OpenFile("job/file", os.O_WRONLY, 0)
		must(t, err)
		defer theirs.Close()
		expect(t, "cached beside another client's writer", isCached(), false)
	})
}

func TestAppendIgnoresStaleOffset(t *testing.T) {
	withMount(t, Config{}, func(t *testing.T, m testMount) {
		file := m.create("log")
		must(t, m.other.WriteFile("job/log", []byte("theirs "), 0))
		m.write(file, fuse.WriteIn{Flags: unix.O_APPEND}, "ours")
		expect(t, "contents", m.readElsewhere("log"), "theirs ours")
	})
}

func TestMappedPageKeepsOthersBytes(t *testing.T) {
	withMount(t, Config{}, func(t *testing.T, m testMount) {
		file := m.create("map")
		m.write(file, fuse.WriteIn{}, "....")
		in := &fuse.ReadIn{InHeader: on(file.NodeId), Fh: file.Fh, Size: uint32(kcache.PageSize)}
		page, status := m.Read(nil, in, make([]byte, kcache.PageSize))
		m.ok(status)
		defer page.Done()
		expect(t, "bytes read", page.Size(), 4)
		theirs, err := m.other.OpenFile("job/map", os.O_WRONLY, 0)
		must(t, err)
		defer theirs.Close()
		_, err = theirs.WriteAt([]byte("B"), 3)
		must(t, err)
		m.write(file, fuse.WriteIn{WriteFlags: fuse.WRITE_CACHE}, "A...")
		expect(t, "contents", m.readElsewhere("map"), "A..B")
	})
}

// After a failed asynchronous write, the kernel truncates the file to its cached size.
func TestTruncationAfterFailedWrite(t *testing.T) {
	for theirs, want := range map[string]fuse.Status{"ab": fuse.OK, "abcd": fuse.EIO} {
		withMount(t, Config{}, func(t *testing.T, m testMount) {
			file := m.create("log")
			m.write(file, fuse.WriteIn{}, "ab")
			must(t, m.other.WriteFile("job/log", []byte(theirs), 0))
			noAppend := &fuse.WriteIn{InHeader: on(file.NodeId), Fh: file.Fh, Size: 1, Flags: unix.O_APPEND}
			_, status := m.Write(nil, noAppend, []byte("!"))
			expect(t, "append below the kernel's size", status, fuse.Status(syscall.EOPNOTSUPP))
			in := &fuse.SetAttrIn{}
			in.NodeId, in.Valid, in.Fh, in.Size = file.NodeId, fuse.FATTR_SIZE|fuse.FATTR_FH, file.Fh, 1
			expect(t, "first truncation of "+theirs, m.SetAttr(nil, in, &fuse.AttrOut{}), want)
			m.ok(m.SetAttr(nil, in, &fuse.AttrOut{}))
		})
	}
}

func TestRecordLocks(t *testing.T) {
	withMount(t, Config{}, func(t *testing.T, m testMount) {
		file := m.create("db")
		lock := func(owner, start, end uint64) *fuse.LkIn {
			l := fuse.FileLock{Start: start, End: end, Typ: syscall.F_WRLCK, Pid: uint32(owner)}
			return &fuse.LkIn{InHeader: on(file.NodeId), Fh: file.Fh, Owner: owner, Lk: l}
		}
		m.ok(m.SetLk(nil, lock(7, 0, 9)))
		m.ok(m.SetLk(nil, lock(8, 10, math.MaxUint64)))
		expect(t, "overlapping lock", m.SetLk(nil, lock(8, 9, 9)), fuse.EAGAIN)
		var found fuse.LkOut
		m.ok(m.GetLk(nil, lock(8, 9, 9), &found))
		expect(t, "conflict", found.Lk, lock(7, 0, 9).Lk)
		expect(t, "interrupted wait", m.SetLkw(signaled, lock(8, 9, 9)), fuse.EINTR)
		granted := make(chan fuse.Status, 1)
		go func() { granted <- m.SetLkw(nil, lock(8, 9, 9)) }()
		time.Sleep(time.Second)
		expect(t, "responses before the holder closes", len(granted), 0)
		m.ok(m.Flush(nil, &fuse.FlushIn{InHeader: on(file.NodeId), Fh: file.Fh, LockOwner: 7}))
		m.ok(<-granted)
	})
}

func TestRootSquash(t *testing.T) {
	withMount(t, Config{Squash: SquashRoot}, func(t *testing.T, m testMount) {
		expect(t, "owner", m.create("file").Owner, fuse.Owner{Uid: anonymousID, Gid: anonymousID})
		must(t, m.other.Chmod("job", 0o700))
		expect(t, "lookup", m.Lookup(nil, new(on(rootID)), "file", &fuse.EntryOut{}), fuse.EACCES)
		expect(t, "opendir", m.OpenDir(nil, &fuse.OpenIn{InHeader: on(rootID)}, &fuse.OpenOut{}), fuse.EACCES)
	})
}

func TestDfDuringOutage(t *testing.T) {
	withMount(t, Config{}, func(t *testing.T, m testMount) {
		var before, after fuse.StatfsOut
		m.ok(m.StatFs(nil, new(on(rootID)), &before))
		m.cluster.Down()
		start := time.Now()
		for range 3 {
			m.ok(m.StatFs(nil, new(on(rootID)), &after))
		}
		expect(t, "statfs", after, before)
		expect(t, "time waited", time.Since(start), probeTimeout+2*probeRetryTimeout)
		expect(t, "lookup", m.Lookup(nil, new(on(rootID)), "file", &fuse.EntryOut{}), fuse.EIO)
	})
}

func TestAppendPartsRunInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n, ran := &inode{Inode: kcache.NewConn(zap.NewNop()).NewInode(2)}, make(chan uint64, 3)
		kernel := kcache.NewKernel(fuse.CAP_MAX_PAGES, maxRequestBytes, kcache.PageSize)
		send := func(part uint64, fails bool) error {
			in := &fuse.WriteIn{InHeader: on(2), Offset: part * maxRequestBytes, Size: maxRequestBytes}
			in.Unique = part + 1
			finish, err := n.orderAppend(kernel, in)
			if err != nil {
				return err
			}
			ran <- part
			finish(fails)
			return nil
		}
		for _, part := range []uint64{2, 1, 0} {
			go func() { _ = send(part, part == 2) }()
			synctest.Wait()
		}
		expect(t, "order", [3]uint64{<-ran, <-ran, <-ran}, [3]uint64{0, 1, 2})
		expect(t, "part after a failed one", send(3, false), errPartOutOfOrder)
	})
}
