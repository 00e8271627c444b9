package e2e

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/job/attach"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
	"github.com/benchfs/benchfs/node/authz"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/support/sandbox"
)

// attacker is a client that ignores the restrictions of its credential. It claims to be root, with the
// kernel's approval, and knows the inode numbers of its victims.
type attacker struct {
	t       *testing.T
	addr    string
	calls   *rpc.Client
	session uint64
	cred    posix.Cred
	results map[string]error // the first success, or else the last error, by method
}

func newAttacker(t *testing.T, c *Cluster, f auth.Files) *attacker {
	a := &attacker{t: t, addr: c.Servers[0], calls: dialRPC(t, f), results: map[string]error{}}
	res, err := rpc.Call(t.Context(), a.calls, a.addr, wire.Mutate(command.KindSessionOpen),
		&command.Entry{Cmd: &command.SessionOpen{}})
	mustSucceed(t, err)
	a.session = res.Session
	return a
}

func attempt[Req, Resp any, PQ wire.Ptr[Req], PS wire.Ptr[Resp]](
	a *attacker, m wire.Method[Req, Resp], req *Req, body ...[]byte,
) *Resp {
	resp, _, err := rpc.CallBulk[Req, Resp, PQ, PS](a.t.Context(), a.calls, a.addr, m, req, body, make([]byte, 4096))
	if last, tried := a.results[m.Name]; !tried || last != nil {
		a.results[m.Name] = err
	}
	return resp
}

func (a *attacker) mutate(cmds ...command.Command) {
	for _, cmd := range cmds {
		attempt(a, wire.Mutate(cmd.Kind()),
			&command.Entry{Session: a.session, Cred: a.cred, Cmd: cmd})
	}
}

// victim is a file with data, its directory and a way to address both.
type victim struct {
	dir, file *posix.Attr
	chunk     wire.ChunkAddr
}

func findVictim(t *testing.T, c *Cluster, dir string) victim {
	calls := c.RPC()
	lookup := func(name string) *wire.LookupReply {
		r, err := rpc.Call(t.Context(), calls, c.Servers[0], wire.Lookup,
			&wire.LookupRequest{At: command.At{Dir: posix.RootIno, Path: name}})
		mustSucceed(t, err)
		return r
	}
	m, err := rpc.Call(t.Context(), calls, c.Servers[0], wire.ClusterMap, &wire.ClusterMapRequest{})
	mustSucceed(t, err)
	file := lookup(dir + "/file")
	return victim{&lookup(dir).Attr, &file.Attr, wire.ChunkAddr{
		Target: m.Map.Targets[0].ID, Epoch: m.Map.Epoch, Chunk: chunkmeta.ID{Ino: file.Attr.Ino}, Layout: file.Layout,
	}}
}

func (a *attacker) read(v, own victim) {
	ino, file := v.file.Ino, command.At{Dir: v.file.Ino}
	attempt(a, wire.Lookup, &wire.LookupRequest{At: file, Cred: a.cred, Session: a.session, Open: true})
	attempt(a, wire.Lookup,
		&wire.LookupRequest{At: command.At{Dir: v.dir.Ino, Path: "file"}, Cred: a.cred, Cached: true})
	attempt(a, wire.ReadDir, &wire.ReadDirRequest{Dir: v.dir.Ino, Cred: a.cred})
	attempt(a, wire.Xattr, &wire.XattrRequest{At: file, Cred: a.cred})
	a.snapshot(file)
	a.snapshot(command.At{Dir: v.dir.Ino})
	attempt(a, wire.FindStubs, &wire.FindStubsRequest{Inos: []posix.Ino{ino}})
	attempt(a, wire.FindLoss, &wire.FindLossRequest{Ino: ino, End: 1})
	attempt(a, wire.FindLock,
		&wire.LockRequest{Session: a.session, Lock: command.Lock{Ino: ino, Type: command.ReadLock}})
	attempt(a, wire.AwaitLock,
		&wire.LockRequest{Session: a.session, Lock: command.Lock{Ino: ino, Type: command.ReadLock}})
	a.mutate(&command.Lock{Ino: ino, Type: command.ReadLock}, &command.ReclaimLocks{Ino: ino})
	_, err := rpc.Call(a.t.Context(), a.calls, a.addr, wire.KeepAlive,
		&wire.KeepAliveRequest{Session: a.session, Opened: []posix.Ino{ino}})
	mustSucceed(a.t, err) // but the file must not count as open
	attempt(a, wire.ReadChunk, &wire.ReadChunkRequest{ChunkAddr: v.chunk, Len: 6})
	attempt(a, wire.ReadChunks, &wire.ReadChunksRequest{
		Reads: []wire.ReadChunkRequest{{ChunkAddr: v.chunk, Len: 6}},
	})
	attempt(a, wire.ReadHeld, &wire.ReadHeldRequest{
		ChunkAddr: v.chunk, Len: 6, AsOf: wire.AsOf{Snapshot: 1},
	})
	attempt(a, wire.ListHeld, &wire.ListHeldRequest{
		Target: v.chunk.Target, Ino: ino, Layout: v.chunk.Layout, Size: 6,
		AsOf: wire.AsOf{Snapshot: 1},
	})
	attempt(a, wire.ChunkEnd, &wire.ChunkEndRequest{ChunkAddr: v.chunk})
	attempt(a, wire.ChunkMap, &wire.ChunkRange{ChunkAddr: v.chunk, Len: 6})
	attempt(a, wire.ListChunks, &wire.ListChunksRequest{Target: v.chunk.Target, Limit: 100, Only: ino})
	attempt(a, wire.CopyChunk,
		&wire.CopyChunkRequest{ChunkAddr: v.chunk, Len: 6, To: own.chunk, RequestID: newRequestID(a)})
}

func (a *attacker) snapshot(root command.At) {
	watch := wire.WatchRequest{Watch: wire.WatchID{Session: a.session}, Roots: []command.At{root}}
	watch.Seq = uint64(time.Now().UnixNano())
	attempt(a, wire.Observe, &watch)
	attempt(a, wire.TrackLosses, &wire.TrackLossesRequest{Accept: true})
	attempt(a, wire.TakeSnapshot, &wire.TakeSnapshotRequest{WatchRequest: watch})
}

func newRequestID(a *attacker) chunkmeta.RequestID {
	now := uint64(time.Now().UnixNano())
	return chunkmeta.RequestID{Client: a.session, Number: now, OldestPending: now}
}

func (a *attacker) write(v, own victim) {
	ino, file, name, fresh := v.file.Ino, command.At{Dir: v.file.Ino}, command.At{Dir: v.dir.Ino, Path: "file"},
		command.At{Dir: v.dir.Ino, Path: "new"}
	attempt(a, wire.WriteChunk, &wire.WriteChunkRequest{ChunkAddr: v.chunk, RequestID: newRequestID(a)},
		[]byte("hacked"))
	attempt(a, wire.PunchChunk, &wire.PunchChunkRequest{ChunkAddr: v.chunk, RequestID: newRequestID(a), Len: 6})
	attempt(a, wire.CopyChunk,
		&wire.CopyChunkRequest{ChunkAddr: own.chunk, Len: 6, To: v.chunk, RequestID: newRequestID(a)})
	attempt(a, wire.Sharing, &wire.WriterRequest{Session: a.session, Ino: ino})
	a.mutate(
		&command.OpenWrite{At: file, Held: true, Reclaim: true}, &command.AcquireWrite{Ino: ino},
		&command.BeginFetch{Ino: ino},
		&command.SetAttr{At: file, Mask: command.SetMode, Mode: 0o777},
		&command.SetXattr{At: file, Name: "user.a"}, &command.RemoveXattr{At: file, Name: "user.a"},
		&command.Create{At: fresh}, &command.Mkdir{At: command.At{Dir: v.dir.Ino, Path: "dir"}},
		&command.Symlink{At: command.At{Dir: v.dir.Ino, Path: "link"}, Target: "x"},
		&command.CreateMany{Dir: v.dir.Ino, Files: []command.NewFile{{Name: "many"}}},
		&command.Link{Old: file, New: command.At{Dir: own.dir.Ino, Path: "stolen"}},
		&command.Rename{Old: name, New: command.At{Dir: own.dir.Ino, Path: "moved"}}, &command.Unlink{At: name},
	)
}

// replace puts a file of the attacker's in the place of v, which must be empty and closed.
func (a *attacker) replace(v, own victim) {
	m := &command.Replace{At: command.At{Dir: v.dir.Ino, Path: "file"}, Ino: v.file.Ino, Version: v.file.Version}
	create := &command.Create{At: command.At{Dir: own.dir.Ino}, Mode: 0o600, Write: true, Tmpfile: true, NoGrant: true}
	created, err := rpc.Call(a.t.Context(), a.calls, a.addr, wire.Mutate(command.KindCreate),
		&command.Entry{Session: a.session, Cred: a.cred, Cmd: create})
	if err == nil { // a read-only client does not get this far
		m.Copy = created.Attr.Ino
	}
	a.mutate(m)
}

// hijack uses the session of another client.
func (a *attacker) hijack(session uint64) {
	attempt(a, wire.KeepAlive, &wire.KeepAliveRequest{Session: session})
	attempt(a, wire.Stream, &wire.StreamRequest{Session: session})
	watch := wire.WatchID{Session: session}
	attempt(a, wire.TakeSnapshot, &wire.TakeSnapshotRequest{Watch: watch, Seq: 1})
	attempt(a, wire.UpdateSnapshot, &wire.UpdateSnapshotRequest{Watch: watch, Action: wire.EndWatch})
	for _, cmd := range []command.Command{
		&command.SessionEnd{Sessions: []uint64{session}}, &command.ReportWrites{}, &command.UpdateAtimes{},
		&command.RegisterMount{}, &command.ReturnLocks{}, &command.EndFetch{Abort: true},
	} {
		attempt(a, wire.Mutate(cmd.Kind()), &command.Entry{Cmd: cmd})
		attempt(a, wire.Mutate(cmd.Kind()), &command.Entry{Session: session, Cmd: cmd})
	}
}

// escape tries paths that lead out of the attacker's own directory.
func (a *attacker) escape(own victim) {
	for _, path := range []string{
		"/victim/sub/file", "../victim/sub/file", "../../../victim/sub/file", "absolute/file", "relative/file",
	} {
		for _, dir := range []posix.Ino{posix.RootIno, own.dir.Ino} {
			attempt(a, wire.Lookup,
				&wire.LookupRequest{At: command.At{Dir: dir, Path: path, Root: posix.RootIno}, Cred: a.cred})
		}
		a.mutate(&command.CreateMany{Dir: own.dir.Ino, Files: []command.NewFile{{Name: path + "2"}}})
	}
	attempt(a, wire.ListChunks, &wire.ListChunksRequest{Target: own.chunk.Target, Limit: 100})

	a.mutate(&command.DelegateLocks{Ino: own.file.Ino, Type: command.ReadLock},
		&command.ReclaimLocks{Ino: own.file.Ino, Delegation: true})

	// These would harm other files of the target.
	attempt(a, wire.PunchChunk, &wire.PunchChunkRequest{
		ChunkAddr: own.chunk, Len: 1, RequestID: chunkmeta.RequestID{Client: 1, Number: 1 << 63},
	})
	own.chunk.Layout.ChunkBytes *= 2
	attempt(a, wire.WriteChunk, &wire.WriteChunkRequest{ChunkAddr: own.chunk, RequestID: newRequestID(a)},
		[]byte("hacked"))
}

// attackAttachment needs the ID to read another user's empty source, and even with that must not supply its contents.
func (a *attacker) attackAttachment(dir os.FileInfo, id []byte) {
	at := command.At{Dir: dir.Sys().(*posix.Attr).Ino}
	if attempt(a, wire.Xattr, &wire.XattrRequest{At: at, Cred: a.cred, Name: posix.XattrAttachment}) != nil {
		a.t.Error("read the ID of a private attachment")
	}
	req := &wire.ReadSourceRequest{Blob: wire.Blob{Kind: wire.BlobEntry, Path: fmt.Sprint(a.session)}, Len: 100}
	if attempt(a, wire.ReadSource, req) != nil || attempt(a, wire.ListSource, req) != nil ||
		attempt(a, wire.Prefetch, &wire.PrefetchRequest{Blob: wire.Blob{Size: 1, Len: 1}}) != nil {
		a.t.Error("read an attachment without its ID")
	}
	guess := wire.AttachmentSecret(id)
	attempt(a, wire.PollFetches, &wire.PollFetchesRequest{Secret: guess, Host: volume.LocalHost()})
	attempt(a, wire.DeliverBlob, &wire.DeliverBlobRequest{Secret: guess, Blob: req.Blob}, []byte("hacked"))
	attempt(a, wire.InspectSource, &wire.InspectSourceRequest{Secret: guess, Drop: true})
	req.ID = wire.AttachmentID(id)
	if r := attempt(a, wire.ListSource, req); r == nil || r.Size != len(codec.Append(nil, &wire.SourceListing{})) {
		a.t.Errorf("after posing as its fetcher, the source has %+v: %v", r, a.results[wire.ListSource.Name])
	}
}

func (a *attacker) checkRefused() {
	a.t.Helper()
	for method, err := range a.results {
		refusals := []error{
			syscall.EACCES, syscall.EPERM, syscall.ESTALE, syscall.EROFS, syscall.ENOENT, syscall.EINVAL,
		}
		if !slices.ContainsFunc(refusals, func(e error) bool { return errors.Is(err, e) }) {
			a.t.Errorf("%s: %v, want a refusal", method, err)
		}
	}
}

// createVictims creates /victim/sub/file, which only the mode of /victim protects, and /own/file.
func createVictims(t *testing.T, c *Cluster) *client.FS {
	root, err := client.Dial(t.Context(),
		client.Config{Servers: c.Servers, Cred: &posix.Cred{}, Umask: new(posix.Mode)})
	mustSucceed(t, err)
	t.Cleanup(func() { _ = root.Close() })
	mustSucceed(t, root.Chmod("/", 0o755), root.Mkdir("/victim", 0o700), root.Mkdir("/victim/sub", 0o777),
		root.Mkdir("/own", 0o777),
		root.WriteFile("/victim/sub/file", []byte("secret"), 0o666),
		root.WriteFile("/own/file", []byte("public"), 0o666),
		root.Symlink("/victim/sub", "/own/absolute"), root.Symlink("../victim/sub", "/own/relative"))
	return root
}

// TestServersEnforceRestrictions attacks a file with every method that a restricted client may call.
func TestServersEnforceRestrictions(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	root := createVictims(t, c)
	v, own, trusted := findVictim(t, c, "/victim/sub"), findVictim(t, c, "/own"), newAttacker(t, c, issue(c, "trusted"))
	mustSucceed(t, root.Mkdir("/victim/idle", 0o777), root.Mknod("/victim/idle/file", syscall.S_IFREG|0o666, 0))
	idle := findVictim(t, c, "/victim/idle")
	c.Run("attach", t.TempDir()+":/attached")
	defer func() { mustSucceed(t, attach.Detach(root, "/attached")) }()
	id, err := root.Getxattr("/attached", posix.XattrAttachment)
	source, statErr := root.Stat("/attached")
	mustSucceed(t, err, statErr, root.Chown("/attached", 2000, 2000))
	for name, flags := range map[string][]string{
		"user":      {"--user", "1000", "--groups", "1000"},
		"subdir":    {"--subdir", "/own"},
		"squashed":  {"--root-squash"},
		"read-only": {"--read-only"},
	} {
		t.Run(name, func(t *testing.T) {
			a := newAttacker(t, c, issue(c, name, flags...))
			posix.Approve(&a.cred, v.dir, true)
			posix.Approve(&a.cred, v.file, true)
			a.write(v, own)
			a.replace(idle, own)
			a.hijack(trusted.session)
			if name == "read-only" {
				a.checkRefused()
				return
			}
			a.read(v, own)
			a.escape(own)
			a.checkRefused()
			a.attackAttachment(source, id)
			harmless := strings.Fields("cluster.hello cluster.map cluster.ping cluster.status meta.statfs " +
				"meta.sessionopen chunk.sync cluster.announce_loss")
			for method, role := range authz.MethodRoles {
				if _, tried := a.results[method]; role <= auth.User && !tried && !slices.Contains(harmless, method) {
					t.Errorf("restricted clients may call %s, but this test does not attack with it", method)
				}
			}
			listed := attempt(a, wire.ListChunks,
				&wire.ListChunksRequest{Target: own.chunk.Target, Limit: 100, Only: own.file.Ino})
			if listed == nil || len(listed.Chunks) != 1 {
				t.Errorf("listing of a permitted file: %+v", listed)
			}
		})
	}
	checkContents(t, root, "/victim/sub/file", []byte("secret"))
	checkContents(t, root, "/own/file", []byte("public"))

	// The same requests are well-formed: nothing but the credential has stopped them.
	trusted.read(v, own)
	trusted.write(v, own)
	trusted.replace(idle, own)
	maps.DeleteFunc(trusted.results, func(_ string, err error) bool { return err == nil })
	// no locks; renamed
	if failed := slices.Sorted(maps.Keys(trusted.results)); !slices.Equal(failed,
		[]string{"meta.reclaimlocks", "meta.unlink"}) {
		t.Errorf("a trusted host's requests fail: %v", trusted.results)
	}
}

// A snapshot keeps a file readable after its removal, but only one that the credential could have opened.
func TestRestrictedSnapshot(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	root := createVictims(t, c)
	mustSucceed(t, root.WriteFile("/own/private", []byte("secret"), 0o600))
	files := issue(c, "user", "--user", "1000", "--groups", "1000")
	v, err := volume.Dial(t.Context(), volume.Config{Servers: c.Servers, Auth: files})
	mustSucceed(t, err)
	defer v.Close()

	for _, path := range []string{"/", "/victim/sub", "/victim/absent", "/own/relative"} {
		watch := snapshot.NewWatch(v, []string{path})
		if _, err := watch.Take(t.Context(), snapshot.Options{}); !errors.Is(err, syscall.EACCES) {
			t.Errorf("snapshot of %s: %v, want EACCES", path, err)
		}
	}

	taken, err := snapshot.NewWatch(v, []string{"/own/file", "/own/private"}).Take(t.Context(), snapshot.Options{})
	mustSucceed(t, err)
	mustSucceed(t, taken.Narrow(t.Context(), taken.Roots), root.Remove("/own/file"))
	for i, want := range []string{"publi", ""} {
		data := make([]byte, 5)
		n, err := snapshot.Open(v, taken.File(&taken.Inodes[i])).ReadAt(t.Context(), data, 0)
		if string(data[:n]) != want || errors.Is(err, syscall.EACCES) != (want == "") {
			t.Errorf("read %q, %v, want %q", data[:n], err, want)
		}
	}

	// The snapshot of the root was refused only after it had been taken.
	families := c.scrapeFamilies(0)
	outcomes := families["benchfs_metaserver_snapshots_total"].GetMetric()
	pauses := families["benchfs_metaserver_snapshot_pause_seconds"].GetMetric()
	if len(outcomes) != 2 || len(pauses) != 1 || pauses[0].GetHistogram().GetSampleCount() != 2 {
		t.Errorf("the metrics show the outcomes %v and the pauses %v, want two of each", outcomes, pauses)
	}

	// Another client's snapshot keeps what a file held before it became public.
	owner, err := volume.Dial(t.Context(), volume.Config{Servers: c.Servers, Auth: issue(c, "host")})
	mustSucceed(t, err)
	defer owner.Close()
	foreign, err := snapshot.NewWatch(owner, []string{"/own/private"}).Take(t.Context(), snapshot.Options{})
	mustSucceed(t, err, root.WriteFile("/own/private", []byte("public"), 0o600), root.Chmod("/own/private", 0o644))

	data := make([]byte, 6)
	n, err := snapshot.Open(v, foreign.File(&foreign.Inodes[0])).ReadAt(t.Context(), data, 0)
	if !errors.Is(err, snapshot.ErrBroken) {
		t.Errorf("read %q, %v from another client's snapshot, want ErrBroken", data[:n], err)
	}
}

// A file in a searchable directory is protected by its own mode, also from opens that skip the check.
func TestRestrictedClientCannotOpenByGuessing(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	root := createVictims(t, c)
	mustSucceed(t, root.Chmod("/own/file", 0o600))
	v := findVictim(t, c, "/own")
	for _, flags := range [][]string{{"user", "--user", "1000", "--groups", "1000"}, {"squashed", "--root-squash"}} {
		a := newAttacker(t, c, issue(c, flags[0], flags[1:]...))
		a.cred = posix.Cred{UID: 1000, Groups: []uint32{0}}
		posix.Approve(&a.cred, v.file, true)
		for _, at := range []command.At{{Dir: v.file.Ino}, {Dir: v.dir.Ino, Path: "file"}} {
			for access := range posix.Mode(8) {
				attempt(a, wire.Lookup,
					&wire.LookupRequest{At: at, Cred: a.cred, Session: a.session, Open: true, Access: access})
			}
			a.mutate(&command.OpenWrite{At: at, Reclaim: true},
				&command.SetAttr{At: at, Mask: command.SetMode, Mode: 0o777})
		}
		attempt(a, wire.ReadChunk, &wire.ReadChunkRequest{ChunkAddr: v.chunk, Len: 6})
		attempt(a, wire.ReadChunks, &wire.ReadChunksRequest{
			Reads: []wire.ReadChunkRequest{{ChunkAddr: v.chunk, Len: 6}},
		})
		attempt(a, wire.WriteChunk, &wire.WriteChunkRequest{ChunkAddr: v.chunk, RequestID: newRequestID(a)},
			[]byte("hacked"))
		a.checkRefused()
	}
}

// A capability on a directory must not tell its holder the names that it may not list.
func TestRevocationsHideNames(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	root := createVictims(t, c)
	own, a := findVictim(t, c, "/own"), newAttacker(t, c, issue(c, "user", "--user", "1000", "--groups", "1000"))
	renewal := &wire.KeepAliveRequest{Session: a.session, Lease: true}
	getsRead := func() bool {
		attempt(a, wire.KeepAlive, renewal)
		lookup := &wire.LookupRequest{At: command.At{Dir: own.dir.Ino}, Session: a.session, Grant: true}
		return attempt(a, wire.Lookup, lookup).Caps.Has(wire.CapRead)
	}
	if !getsRead() {
		t.Fatal("no CapRead on a readable directory")
	}
	mustSucceed(t, root.Chmod("/own", 0o711), root.Mkdir("/own/hidden", 0o700))
	replies := fmt.Sprintf("%+v %+v", attempt(a, wire.KeepAlive, renewal),
		attempt(a, wire.Stream, &wire.StreamRequest{Session: a.session, Wait: true}))
	if strings.Contains(replies, "hidden") || getsRead() {
		t.Errorf("CapRead on an unreadable directory, or its names in %s", replies)
	}
}

func TestRestrictedLibraryClient(t *testing.T) {
	t.Parallel()
	c := Up(t, 3, "BENCHFS_STORAGE_REPLICAS=3")
	root := createVictims(t, c)
	mustSucceed(t, root.Link("/own/file", "/victim/link"))
	alice := dialAs(t, c, issue(c, "alice", "--user", "1000", "--groups", "100,200", "--subdir", "/own"))
	big := []byte(strings.Repeat("0123456789abcdef", 600_000))
	mustSucceed(t, alice.WriteFile("/../big", big, 0o600), alice.Symlink("/big", "/link"))
	checkContents(t, alice, "/link", big)
	info, err := root.Stat("/own/big")
	mustSucceed(t, err)
	if a := info.Sys().(*posix.Attr); a.UID != 1000 || a.GID != 100 {
		t.Errorf("a new file belongs to %d:%d, want 1000:100", a.UID, a.GID)
	}
	if err := alice.Chown("/big", 0, 0); !errors.Is(err, syscall.EPERM) {
		t.Errorf("chown to root: %v", err)
	}

	unlinked, err := alice.Open("/big")
	mustSucceed(t, err, root.Remove("/own/big"))
	linked, err := alice.Open("/file")
	mustSucceed(t, err)
	p := make([]byte, 6)
	if _, err := unlinked.ReadAt(p, 9_000_000); err != nil || string(p) != "012345" {
		t.Errorf("read of an unlinked file: %q, %v", p, err)
	}
	status, err := rpc.Call(t.Context(), c.RPC(), c.Servers[0], wire.ClusterMap, &wire.ClusterMapRequest{})
	mustSucceed(t, err)
	c.Kill(slices.Index(c.Servers, status.Leader))
	if _, err := linked.ReadAt(p, 0); err != nil || string(p) != "public" {
		t.Errorf("read of a hard link after failover: %q, %v", p, err)
	}
}

func TestRestrictedMountResumesWrites(t *testing.T) {
	NeedMount(t)
	if RunInOwnProcess(t) {
		return
	}
	c := Up(t, 1, "BENCHFS_CLUSTER_SESSION_TIMEOUT=5s")
	root := createVictims(t, c)
	m := c.MountForeground(mountFlags(issue(c, "user", "--user", "4000", "--groups", "4000"))...)
	f, err := os.OpenFile(m.Dir+"/own/read-only", os.O_WRONLY|os.O_CREATE, 0o444)
	mustSucceed(t, err)
	defer f.Close()
	_, err = f.WriteString("buffered\n")
	mustSucceed(t, err)
	mustSucceed(t, m.Process.Signal(syscall.SIGSTOP))
	t.Cleanup(func() { _ = m.Process.Signal(syscall.SIGCONT) })
	expired := strings.Count(c.Log(0), "sessions timed out")
	waitFor(t, "the session to expire", func() bool { return strings.Count(c.Log(0), "sessions timed out") > expired })
	mustSucceed(t, m.Process.Signal(syscall.SIGCONT))
	_, err = f.WriteString("resumed\n")
	mustSucceed(t, err, f.Close())
	checkContents(t, root, "/own/read-only", []byte("buffered\nresumed\n"))
}

func mountFlags(f auth.Files, more ...string) []string {
	return append(more, "--tls-cert", f.Cert, "--tls-key", f.Key, "--tls-ca", f.CA)
}

// everydayWork runs in an empty directory, and leaves it empty.
const everydayWork = `mkdir -p a/b; echo one >a/b/f; ln a/b/f a/hard; ln -s b/f a/soft; echo two >>a/soft
mv a/hard top; rm a/b/f
	printf 'one\ntwo\n' | cmp - top; head -c 5000000 /dev/urandom >big; cp big a/copy
	truncate -s 100M a/copy; cp a/copy sparse
	cmp -n 5000000 big sparse; exec 3<big; rm big; cmp -n 5000000 - sparse <&3; flock top true; chmod 700 a
	ls -lR >/dev/null
	chmod 400 a/b; ls a/b; chmod 700 a/b; cp /bin/true prog; chmod 100 prog; ./prog; stat -f . >/dev/null
	rm -rf a top sparse prog; left=$(ls -A); test -z "$left"`

func TestRestrictedMounts(t *testing.T) {
	sandbox.NeedRoot(t, "switch users")
	t.Parallel()
	NeedMount(t)
	c := Up(t, 1)
	root := createVictims(t, c)
	mustSucceed(t, root.Mkdir("/own/work", 0o777))
	full := c.Mount()
	for name, m := range map[string]struct{ dir, refused, owner string }{
		"subdir option":   {c.Mount("--subdir", "/own"), "cat ../victim/sub/file", "0"},
		"bound directory": {c.Mount(mountFlags(issue(c, "subdir", "--subdir", "/own"))...), "cat relative/file", "0"},
		"user": {
			c.Mount(mountFlags(issue(c, "user", "--user", "4000", "--groups", "4000"))...) + "/own",
			"cat ../victim/sub/file", "4000",
		},
		"root squash": {
			c.Mount(mountFlags(issue(c, "squashed", "--root-squash"), "--subdir", "own")...), "chown 0 new", "65534",
		},
	} {
		t.Run(name, func(t *testing.T) {
			runAsUser(t, m.dir+"/work", everydayWork)
			// Changes to the mount's root must be coherent in both directions.
			sh(t, m.dir,
				fmt.Sprintf(
					`set -ex; ls >/dev/null; test ! -e there; touch new; test $(stat -c %%u %[1]s/own/new) = %[2]s
				mv %[1]s/own/file %[1]s/own/there; test $(cat there) = public; test ! -e file; mv there file
				test -e %[1]s/own/file
				chmod 1777 %[1]s/own; test $(stat -c %%a .) = 1777; chmod 0777 %[1]s/own`, full, m.owner))
			sh(t, m.dir, "! "+m.refused)
			mustSucceed(t, os.Remove(m.dir+"/new"))
		})
	}
	readOnly := c.Mount(mountFlags(issue(c, "reader", "--read-only", "--subdir", "/victim"), "--subdir", "sub")...)
	if err := os.WriteFile(readOnly+"/file", nil, 0o644); !errors.Is(err, syscall.EROFS) ||
		readFile(t, readOnly+"/file") != "secret" {
		t.Errorf("write to a read-only mount: %v", err)
	}
	for subdir, want := range map[string]string{"/none": "no such file", "/own/file": "not a directory"} {
		if _, errs, code := c.Try("mount", t.TempDir(), "--subdir", subdir); code == 0 ||
			!strings.Contains(strings.ToLower(errs), want) {
			t.Errorf("mount of %s: exit %d: %s", subdir, code, errs)
		}
	}
}
