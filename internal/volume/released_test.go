package volume_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/sync/semaphore"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/readahead"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
	"github.com/benchfs/benchfs/internal/volume/stub"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
	"github.com/benchfs/benchfs/test/support/tier"
)

const secret = wire.AttachmentSecret("destination")

// destination plays a drain and its fetcher. It checks no versions, as if all files had the same size and mtime.
type destination struct {
	t       *testing.T
	cluster *simulate.Cluster
	drain   *volume.Volume
	clients []*volume.Volume // two mounts, and one without a cache

	copies  sync.Map // []byte by path
	names   atomic.Int64
	latency atomic.Int64 // a time.Duration
	served  atomic.Int64 // bytes
}

func withDestination(t *testing.T, nodes int, chunkBytes int64, test func(*testing.T, *destination)) {
	synctest.Test(t, func(t *testing.T) {
		c := simulate.Up(t, nodes, min(nodes, 2), chunkBytes)
		defer c.Down()
		d := &destination{t: t, cluster: c, drain: volume.Unwrap(c.Client())}
		defer d.drain.Close()
		for i := range 3 {
			v := volume.Unwrap(c.ClientOn(fmt.Sprint("client", i)))
			defer v.Close()
			if i < 2 {
				v.EnableWriteBack()
				v.EnableLeases(func(posix.Ino, string) func() { return nil }, false)
			}
			d.clients = append(d.clients, v)
		}

		ctx, cancel := context.WithCancel(t.Context())
		var tasks sync.WaitGroup
		defer tasks.Wait()
		defer cancel()
		for _, addr := range c.Addrs() {
			tasks.Go(func() { d.serve(ctx, &tasks, addr) })
		}
		time.Sleep(15 * time.Second) // until the new leader knows all open files
		must(t, stub.LockSource(ctx, d.drain, string(secret.ID())))
		test(t, d)
	})
}

func (d *destination) serve(ctx context.Context, tasks *sync.WaitGroup, addr string) {
	client := d.drain.Cluster.RPC
	poll := &wire.PollFetchesRequest{Secret: secret, Fetcher: 1, Requests: 64}
	for ctx.Err() == nil {
		r, err := rpc.Call(ctx, client, addr, wire.PollFetches, poll)
		if err != nil {
			backoff.Sleep(ctx, time.Second)
			continue
		}
		for _, b := range r.Blobs {
			tasks.Go(func() {
				backoff.Sleep(ctx, time.Duration(d.latency.Load()))
				req := &wire.DeliverBlobRequest{Secret: secret, Fetcher: 1, Blob: b}
				var body []byte
				if data, ok := d.copies.Load(b.Path); ok {
					body = data.([]byte)[b.Off:][:b.Len]
				} else {
					req.Errno = syscall.ESTALE
					req.Error = "dst/" + b.Path + " is gone"
				}
				d.served.Add(int64(len(body)))
				_, _, _ = rpc.CallBulk(ctx, client, addr, wire.DeliverBlob, req, [][]byte{body}, nil)
			})
		}
	}
}

func (d *destination) put(data []byte) posix.Stub {
	s := posix.Stub{Source: string(secret.ID()), Path: fmt.Sprint("copy", d.names.Add(1)), Version: "1"}
	d.copies.Store(s.Path, slices.Clone(data))
	return s
}

func (d *destination) importFile(name string, data []byte) posix.Ino {
	entry := command.ImportEntry{Name: name, Mode: syscall.S_IFREG | 0o644, Size: int64(len(data)), Stub: d.put(data)}
	attrs, err := stub.Import(d.t.Context(), d.drain, posix.RootIno, []command.ImportEntry{entry})
	must(d.t, err)
	return attrs[0].Ino
}

func (d *destination) find(ino posix.Ino) *wire.StubInfo {
	info, err := d.drain.FindStub(d.t.Context(), ino)
	must(d.t, err)
	return info
}

// redirect moves the copy of a file, if that is released. With replace, another file takes its place.
func (d *destination) redirect(ino posix.Ino, replace bool) {
	old := d.find(ino).Stub
	data, ok := d.copies.Load(old.Path)
	if !ok {
		return
	}
	moved := d.put(data.([]byte))
	_, err := stub.Redirect(d.t.Context(), d.drain, []command.Redirection{{Ino: ino, Old: old, New: moved}})
	must(d.t, err)
	d.copies.Delete(old.Path)
	if replace {
		d.copies.Store(old.Path, bytes.Repeat([]byte{0xee}, len(data.([]byte))))
	}
}

func openFile(t *testing.T, v *volume.Volume, name string, flag int) *volume.Handle {
	t.Helper()
	h, err := v.Open(t.Context(), root, at(name), flag, 0o644, 0)
	must(t, err)
	return h
}

func makeNoise(n int) []byte {
	data := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	return data
}

// readInSteps reads a whole file as the kernel does.
func readInSteps(t *testing.T, h *volume.Handle, step int) (all []byte) {
	for p := make([]byte, step); ; {
		var loan readahead.Loan
		n, err := h.ReadOrBorrow(t.Context(), p, int64(len(all)), &loan)
		copy(p, loan.Data)
		loan.Cancel()
		all = append(all, p[:n]...)
		if err == io.EOF {
			return all
		}
		must(t, err)
	}
}

// readRandomly gets a file's contents in one of the ways that programs use, and says which.
func readRandomly(t *testing.T, r *rand.Rand, v *volume.Volume, h *volume.Handle, want []byte) (string, []byte) {
	ctx := t.Context()
	switch r.IntN(5) {
	case 0:
		return "a new handle", readFile(t, v, "file")
	case 1:
		to := openFile(t, v, "", os.O_RDWR|unix.O_TMPFILE)
		defer to.Close()
		for off := int64(0); ; {
			n, err := h.CopyTo(ctx, to, off, off, 1<<20)
			must(t, err)
			if n == 0 {
				return "a copy", readInSteps(t, to, 1<<20)
			}
			off += n
		}
	case 2:
		got := make([]byte, len(want))
		for end := int64(0); ; {
			start, err := h.Seek(ctx, end, unix.SEEK_DATA)
			if err == syscall.ENXIO {
				return "seeking", got
			}
			must(t, err)
			end, err = h.Seek(ctx, start, unix.SEEK_HOLE)
			must(t, err)
			copy(got[start:end], want[start:])
		}
	}
	return "an old handle", readInSteps(t, h, 8<<10<<r.IntN(6))
}

// Programs take turns to change a file, and read it together. It is released, redirected and fetched at any moment.
func TestReleasedFileMatchesModel(t *testing.T) {
	withDestination(t, 3, chunkBytes, func(t *testing.T, d *destination) {
		const allTurns = 100
		changes := int64(12)
		if tier.Is(tier.Long) {
			changes = 300
		}
		ctx := t.Context()
		want := makeNoise(10 * chunkBytes)
		ino := d.importFile("file", want)
		d.cluster.ImpairNetwork(0, 4*time.Millisecond)
		d.latency.Store(int64(15 * time.Millisecond))

		turns := semaphore.NewWeighted(allTurns) // guards want
		takeTurn := func(weight int64, fn func()) {
			must(t, turns.Acquire(ctx, weight))
			defer turns.Release(weight)
			fn()
		}
		var actors sync.WaitGroup
		var changed, releases atomic.Int64
		seed := byte(0)
		repeat := func(maxPause time.Duration, step func(*rand.Rand, *rand.ChaCha8)) {
			seed++
			source := rand.NewChaCha8([32]byte{seed})
			actors.Go(func() {
				for r := rand.New(source); changed.Load() < changes && !t.Failed(); {
					time.Sleep(time.Duration(r.Int64N(int64(maxPause))))
					step(r, source)
				}
			})
		}

		for i, v := range d.clients {
			h := openFile(t, v, "file", os.O_RDONLY)
			repeat(100*time.Millisecond, func(r *rand.Rand, _ *rand.ChaCha8) {
				takeTurn(1, func() {
					if how, got := readRandomly(t, r, v, h, want); !bytes.Equal(got, want) {
						t.Errorf("client %d finds other data by %s: %d of %d bytes", i, how, len(got), len(want))
					}
				})
			})
			repeat(time.Second, func(r *rand.Rand, _ *rand.ChaCha8) {
				ctx, cancel := context.WithTimeout(ctx, time.Duration(r.IntN(500))*time.Millisecond)
				defer cancel()
				err := v.Fetch(ctx, root, ino)
				if err != nil && ctx.Err() == nil && !errors.Is(err, context.DeadlineExceeded) {
					t.Errorf("Fetch = %v", err)
				}
			})
			repeat(3*time.Second, func(r *rand.Rand, source *rand.ChaCha8) {
				takeTurn(allTurns, func() {
					changed.Add(1)
					flag := os.O_RDWR
					switch r.IntN(10) {
					case 0:
						want = want[:len(want)/2]
						resize := &command.SetAttr{At: at("file"), Mask: command.SetSize, Size: int64(len(want))}
						_, err := v.Mutate(ctx, root, resize)
						must(t, err)
						return
					case 1:
						want = nil
						flag |= os.O_TRUNC
					}
					h := openFile(t, v, "file", flag)
					var err error
					want, err = modifyRandomly(t, source, h, want)
					must(t, errors.Join(err, h.Flush(ctx), h.Close()))
				})
			})
		}
		repeat(100*time.Millisecond, func(r *rand.Rand, _ *rand.ChaCha8) {
			if d.find(ino).Attr.Released {
				d.redirect(ino, r.IntN(2) == 0)
				return
			}
			var file command.ReleaseFile
			takeTurn(1, func() {
				a, err := d.drain.Getattr(ctx, ino)
				must(t, err)
				file = command.ReleaseFile{Ino: ino, DataVersion: a.DataVersion, Stub: d.put(want)}
			})
			n, err := stub.Release(ctx, d.drain, []command.ReleaseFile{file})
			must(t, err)
			releases.Add(int64(n))
		})
		actors.Wait()
		if releases.Load() < changes/4 {
			t.Error("the file was hardly ever released")
		}
	})
}

// These calls take a request per chunk, and so outlast the release.
func TestReleaseDuringSeekAndCopyMakesNoHole(t *testing.T) {
	withDestination(t, 1, chunkBytes, func(t *testing.T, d *destination) {
		const size = 256 * chunkBytes
		want := makeNoise(size)
		ino := d.importFile("file", want)
		v := d.clients[2]
		must(t, v.Fetch(t.Context(), root, ino))
		file := command.ReleaseFile{Ino: ino, DataVersion: d.find(ino).Attr.DataVersion, Stub: d.put(want)}
		from := openFile(t, v, "file", os.O_RDONLY)
		to := create(t, v, "copy")

		var calls sync.WaitGroup
		calls.Go(func() {
			if hole, err := from.Seek(t.Context(), 0, unix.SEEK_HOLE); hole != size {
				t.Errorf("Seek = %d, %v, want the end of the file", hole, err)
			}
		})
		calls.Go(func() {
			for off := int64(0); off < size; {
				n, err := from.CopyTo(t.Context(), to, off, off, size)
				must(t, err)
				off += n
			}
		})
		time.Sleep(5 * time.Millisecond)
		if n, err := stub.Release(t.Context(), d.drain, []command.ReleaseFile{file}); n != 1 {
			t.Errorf("Release = %d, %v", n, err)
		}
		calls.Wait()
		if !bytes.Equal(readFile(t, v, "copy"), want) {
			t.Error("the copy has other data")
		}
	})
}

// Times are simulated, and so count the requests to the source that have followed each other.
func TestReleasedFileIsReadAndFetchedInParallel(t *testing.T) {
	withDestination(t, 1, 8<<20, func(t *testing.T, d *destination) {
		const latency, chunks = 200 * time.Millisecond, 12
		data := makeNoise(chunks * wire.SourceChunkBytes)
		d.latency.Store(int64(latency))

		d.importFile("sparse", data)
		h := openFile(t, d.clients[0], "sparse", os.O_RDONLY)
		for _, i := range []int64{7, 2, 10, 5} {
			_, err := h.ReadAt(t.Context(), make([]byte, 4096), i*wire.SourceChunkBytes+1<<20)
			must(t, err)
		}
		if n := d.served.Load(); n > 2<<20 {
			t.Errorf("four small reads have cost %d bytes", n)
		}

		for _, fetch := range []bool{false, true} {
			name := fmt.Sprint("fetch=", fetch)
			ino := d.importFile(name, data)
			start := time.Now()
			if fetch {
				must(t, d.clients[0].Fetch(t.Context(), root, ino))
			}
			got := readInSteps(t, openFile(t, d.clients[0], name, os.O_RDWR), 1<<20)
			rounds := int(time.Since(start) / latency)
			if !bytes.Equal(got, data) || rounds >= chunks || d.find(ino).Attr.Released == fetch {
				t.Errorf("%s: read %d bytes in %d rounds, and left %+v", name, len(got), rounds, d.find(ino))
			}
		}
	})
}

func TestWritersShareOneFetchThatKeepsHoles(t *testing.T) {
	withDestination(t, 1, chunkBytes, func(t *testing.T, d *destination) {
		want := make([]byte, 5<<20+1)
		copy(want[3<<20:], makeNoise(8192))
		ino := d.importFile("file", want)
		var handles []*volume.Handle
		for i := range 6 {
			handles = append(handles, openFile(t, d.clients[i%3], "file", os.O_RDWR))
		}
		_, err := d.drain.Mutate(t.Context(), root, &command.Unlink{At: at("file")})
		must(t, err)

		d.latency.Store(int64(time.Second))
		var writers sync.WaitGroup
		for i, h := range handles {
			want[i] = 1
			writers.Go(func() { write(t, h, []byte{1}, int64(i)) })
		}
		writers.Wait()
		a, err := d.clients[0].Getattr(t.Context(), ino)
		must(t, err)
		if got := readInSteps(t, handles[0], 1<<20); !bytes.Equal(got, want) || a.Blocks*512 != 3*4096 {
			t.Errorf("same data: %v, %d blocks, want three sectors", bytes.Equal(got, want), a.Blocks)
		}
	})
}

func TestFailedFetchLeavesFileReleased(t *testing.T) {
	withDestination(t, 1, chunkBytes, func(t *testing.T, d *destination) {
		want := makeNoise(4 * chunkBytes)
		ino := d.importFile("file", want)
		h := openFile(t, d.clients[0], "file", os.O_RDWR)
		expectFailure := func(ctx context.Context, wantErr error) error {
			t.Helper()
			n, err := h.WriteAt(ctx, []byte("new"), 0)
			time.Sleep(5 * time.Second) // for the abort
			if info := d.find(ino); n != 0 || !errors.Is(err, wantErr) || !info.Attr.Released || info.Fetching {
				t.Fatalf("WriteAt = %d, %v, want %v; the file is %+v", n, err, wantErr, info)
			}
			return err
		}

		path := d.find(ino).Stub.Path
		d.copies.Delete(path)
		_, readErr := h.ReadAll(t.Context())
		for _, err := range []error{readErr, h.Truncate(t.Context(), 1), expectFailure(t.Context(), syscall.EIO)} {
			if !volume.IsErrno(err, syscall.EIO) || errors.Is(err, syscall.ESTALE) ||
				!strings.Contains(err.Error(), "dst/"+path) {
				t.Errorf("got %v, want EIO and the name of the copy", err)
			}
		}
		d.copies.Store(path, want)
		d.redirect(ino, false)

		d.latency.Store(int64(2 * time.Second))
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_ = expectFailure(ctx, context.DeadlineExceeded)

		d.cluster.Nodes[0].FillDisk()
		_ = expectFailure(t.Context(), syscall.ENOSPC)
		d.cluster.Nodes[0].Recover()

		// Another client takes over, and its chunks survive a power failure.
		must(t, d.clients[1].Fetch(t.Context(), root, ino))
		d.cluster.Nodes[0].CutPower(1)
		d.cluster.Nodes[0].Start()
		if !bytes.Equal(readFile(t, d.clients[2], "file"), want) {
			t.Error("the fetched file has other data")
		}
	})
}

func TestSnapshotReadsReleasedFile(t *testing.T) {
	withDestination(t, 1, chunkBytes, func(t *testing.T, d *destination) {
		want := makeNoise(3 * chunkBytes)
		got := make([]byte, len(want))
		for _, fetch := range []bool{false, true} {
			ino := d.importFile(fmt.Sprint(fetch), want)
			r := snapshot.Open(d.drain, snapmeta.File{Ino: ino, Size: int64(len(want)), Stub: d.find(ino).Stub})
			d.redirect(ino, !fetch)
			var wantErr error
			if fetch {
				must(t, d.drain.Fetch(t.Context(), root, ino))
				wantErr = snapshot.ErrBroken
			}
			_, err := r.ReadAt(t.Context(), got, 0)
			if !errors.Is(err, wantErr) || err == nil && !bytes.Equal(got, want) {
				t.Errorf("ReadAt = %v, want %v; same data: %v", err, wantErr, bytes.Equal(got, want))
			}
		}
	})
}

func TestReleasedFileOutlivesItsNode(t *testing.T) {
	withDestination(t, 3, chunkBytes, func(t *testing.T, d *destination) {
		ctx := t.Context()
		unreplicated := &command.SetAttr{At: at("."), Mask: command.SetLayout}
		unreplicated.Layout.Replicas = 1
		_, err := d.drain.Mutate(ctx, root, unreplicated)
		must(t, err)
		want := makeNoise(32 * chunkBytes)
		ino := d.importFile("file", want)
		must(t, d.drain.Fetch(ctx, root, ino))
		older := []*volume.Handle{
			openFile(t, d.clients[1], "file", os.O_RDONLY), openFile(t, d.clients[2], "file", os.O_RDONLY),
		}
		file := command.ReleaseFile{Ino: ino, DataVersion: d.find(ino).Attr.DataVersion, Stub: d.put(want)}
		if n, err := stub.Release(ctx, d.drain, []command.ReleaseFile{file}); n != 1 {
			t.Fatalf("Release = %d, %v", n, err)
		}

		// A read of any other node's chunk would reveal the release.
		found, err := route.CallLeader(ctx, d.drain.Cluster, wire.Lookup, &wire.LookupRequest{At: at("file")})
		must(t, err)
		view, chain, err := d.drain.Cluster.Locate(found.Layout, ino, 0)
		must(t, err)
		d.cluster.Nodes[slices.Index(d.cluster.Addrs(), view.Addrs[chain.Serving[0]])].CutPower(1)

		for i, h := range older {
			got := make([]byte, 100)
			if _, err := h.ReadAt(ctx, got, 1); err != nil || !bytes.Equal(got, want[1:101]) {
				t.Errorf("ReadAt of older handle %d = %v, or wrong data", i, err)
			}
		}
		if err := openFile(t, d.clients[0], "file", os.O_RDWR).Sync(ctx); err != nil {
			t.Errorf("Sync = %v", err)
		}
	})
}

// A drain may remove a copy as soon as the leader shows that no stub names it. A mount can learn of that later, as when
// the response to its own EndFetch is delayed.
func TestFailedReadDoesNotTrustCachedStub(t *testing.T) {
	withDestination(t, 1, chunkBytes, func(t *testing.T, d *destination) {
		ctx := t.Context()
		mount := d.clients[0]
		want := makeNoise(2 * wire.SourceChunkBytes)
		ino := d.importFile("file", want)
		h := openFile(t, mount, "file", os.O_RDONLY)
		got := make([]byte, 100)
		_, err := h.ReadAt(ctx, got, 1<<20)
		must(t, err)
		time.Sleep(100 * time.Millisecond)

		// The leader revokes nothing for a session's own command.
		moved := command.Redirection{Ino: ino, Old: d.find(ino).Stub, New: d.put(want)}
		must(t, stub.LockSource(ctx, mount, moved.New.Source))
		_, err = stub.Redirect(ctx, mount, []command.Redirection{moved})
		must(t, err)
		d.copies.Delete(moved.Old.Path)
		if e, ok := mount.CachedEntry(command.At{Dir: ino}); !ok || e.Attr.Version == d.find(ino).Attr.Version {
			t.Fatal("the mount has no outdated attributes")
		}

		off := len(want) - len(got)
		if _, err := h.ReadAt(ctx, got, int64(off)); err != nil || !bytes.Equal(got, want[off:]) {
			t.Errorf("ReadAt = %v, or wrong data", err)
		}
	})
}

// The isolated client's requests arrive after its session has expired, and another client has fetched and written.
func TestIsolatedFetchIsTakenOver(t *testing.T) {
	withDestination(t, 1, chunkBytes, func(t *testing.T, d *destination) {
		want := makeNoise(64 * chunkBytes)
		ino := d.importFile("file", want)
		isolated := openFile(t, d.clients[0], "file", os.O_RDWR)
		var fetching sync.WaitGroup
		fetching.Go(func() { _ = d.clients[0].Fetch(t.Context(), root, ino) }) // it may time out
		for !d.clients[0].Data.Dirty.IsDirty() {
			time.Sleep(100 * time.Microsecond)
		}
		d.cluster.Net.Isolate("client0")
		if !d.find(ino).Fetching {
			t.Error("the fetch was not interrupted")
		}

		slices.Reverse(want)
		write(t, openFile(t, d.clients[2], "file", os.O_RDWR), want, 0)
		d.cluster.Net.Heal()
		fetching.Wait()
		time.Sleep(time.Second)
		if !bytes.Equal(readInSteps(t, isolated, 1<<20), want) {
			t.Error("the write is lost")
		}
	})
}

// A real drain releases such a file only once the user has accepted the loss.
func TestReleaseFailsStrandedWritesWithEIO(t *testing.T) {
	withDestination(t, 1, chunkBytes, func(t *testing.T, d *destination) {
		ctx := t.Context()
		h := create(t, d.clients[0], "file")
		write(t, h, []byte("old"), 0)
		must(t, h.Sync(ctx))
		d.cluster.Net.Isolate("client0")
		write(t, h, []byte("new"), 3)
		for a := d.find(h.Ino()).Attr; !a.Released; a = d.find(h.Ino()).Attr {
			time.Sleep(5 * time.Second)
			file := command.ReleaseFile{Ino: a.Ino, DataVersion: a.DataVersion, Stub: d.put([]byte("old"))}
			_, err := stub.Release(ctx, d.drain, []command.ReleaseFile{file})
			must(t, err)
		}
		d.cluster.Net.Heal()
		time.Sleep(15 * time.Second) // until the flush has given up

		if _, err := h.WriteAt(ctx, []byte("more"), 6); !errors.Is(err, syscall.EIO) {
			t.Errorf("WriteAt = %v, want EIO", err)
		}
		if err := h.Sync(ctx); !errors.Is(err, syscall.EIO) {
			t.Errorf("Sync = %v, want EIO", err)
		}
	})
}
