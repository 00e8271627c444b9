package fusedev

import (
	"bytes"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"testing"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/bufpool"
	"github.com/benchfs/benchfs/internal/base/resources"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const opGetAttr, opStatFS, opInit = 3, 17, 26

const maxReaders = 16

// gatedFS holds each statfs until it receives from gate.
type gatedFS struct {
	fuse.RawFileSystem
	entered, gate chan struct{}
}

func (g gatedFS) StatFs(cancel <-chan struct{}, _ *fuse.InHeader, _ *fuse.StatfsOut) fuse.Status {
	g.entered <- struct{}{}
	select {
	case <-g.gate:
		return fuse.OK
	case <-cancel:
		return fuse.EINTR
	}
}

// Write waits like StatFs. It then fails unless each byte of the data still equals the offset.
func (g gatedFS) Write(cancel <-chan struct{}, in *fuse.WriteIn, data []byte) (uint32, fuse.Status) {
	status := g.StatFs(cancel, nil, nil)
	if bytes.Count(data, []byte{byte(in.Offset)}) != int(in.Size) {
		return 0, fuse.EIO
	}
	return in.Size, status
}

func (gatedFS) Read(_ <-chan struct{}, _ *fuse.ReadIn, _ []byte) (fuse.ReadResult, fuse.Status) {
	block := bufpool.Get(64)
	return Borrow(block.B[:copy(block.B, "borrowed")], block), fuse.OK
}

// rig is a server on a socket, which stands in for the kernel.
type rig struct {
	gatedFS
	t      *testing.T
	server *Server
	kernel *os.File
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func startRig(t *testing.T) *rig {
	ends := must(unix.Socketpair(unix.AF_UNIX, unix.SOCK_SEQPACKET, 0))
	r := &rig{t: t, kernel: os.NewFile(uintptr(ends[1]), "kernel")}
	r.gatedFS = gatedFS{fuse.NewDefaultRawFileSystem(), make(chan struct{}, 1), make(chan struct{})}
	init := fuse.InitIn{InHeader: fuse.InHeader{Opcode: opInit}, Major: 7, Minor: 31, Flags: fuse.CAP_MAX_PAGES}
	must(r.kernel.Write(encode(init)))
	o := &fuse.MountOptions{MaxWrite: 64 << 10, Logger: log.New(io.Discard, "", 0)}
	device := must(NewDevice(os.NewFile(uintptr(ends[0]), "device")))
	r.server = must(NewServer(device, r.gatedFS, o, Limits{Readers: maxReaders}))
	r.server.Start()
	r.expect(0)
	t.Cleanup(func() {
		r.kernel.Close()
		r.server.Wait()
	})
	return r
}

func (r *rig) send(op uint32, id uint64) {
	must(r.kernel.Write(encode(fuse.LkIn{InHeader: fuse.InHeader{Opcode: op, Unique: id}})))
}

func (r *rig) receive() uint64 {
	b := make([]byte, 256)
	must(r.kernel.Read(b))
	return decode[fuse.OutHeader](b).Unique
}

func (r *rig) expect(id uint64) {
	r.t.Helper()
	if got := r.receive(); got != id {
		r.t.Fatalf("response to request %d, want %d", got, id)
	}
}

func TestBorrowedResultIsSentAndReleased(t *testing.T) {
	r := startRig(t)
	must(r.kernel.Write(encode(fuse.ReadIn{InHeader: fuse.InHeader{Opcode: opRead, Unique: 2}, Size: 64})))
	b := make([]byte, 256)
	b = b[:must(r.kernel.Read(b))]
	if int(decode[fuse.OutHeader](b).Length) != len(b) || string(b[outHeaderBytes:]) != "borrowed" {
		t.Errorf("got the response %q", b)
	}
	r.kernel.Close()
	r.server.Wait()
	if _, inUse := bufpool.Stats(); inUse != 0 {
		t.Errorf("%d bytes were not released", inUse)
	}
}

func TestReadersFollowDemand(t *testing.T) {
	r := startRig(t)
	const waiting = 3 * maxReaders
	for i := range uint64(waiting) {
		r.send(opStatFS, 2*i)
		<-r.entered
	}
	close(r.gate)
	for range waiting {
		r.receive()
	}

	// A handler that is descheduled rightly gets a second reader, so the count need not be 1 at any given moment.
	var readers int
	for range 100 * maxReaders * maxSpareRequests {
		r.send(opGetAttr, 2)
		r.expect(2)
		r.server.locked(func() { readers = r.server.readers })
		if readers == 1 {
			return
		}
	}
	t.Errorf("%d readers for one caller, want 1", readers)
}

func TestWaitingWritebackKeepsNoLargeBuffer(t *testing.T) {
	r := startRig(t)
	const waiting, page = 3 * maxReaders, 4096
	for i := range uint64(waiting) {
		in := fuse.WriteIn{Offset: i, Size: page, WriteFlags: fuse.WRITE_CACHE}
		in.InHeader = fuse.InHeader{Opcode: opWrite, Unique: 2 * i}
		must(r.kernel.Write(append(encode(in), bytes.Repeat([]byte{byte(i)}, page)...)))
		<-r.entered
	}
	close(r.gate)
	for range waiting {
		b := make([]byte, 256)
		must(r.kernel.Read(b))
		if h := decode[fuse.OutHeader](b); h.Status != 0 {
			t.Errorf("request %d has status %d", h.Unique, h.Status)
		}
	}

	// If each request had kept a buffer, those would now fill the pool.
	r.kernel.Close()
	r.server.Wait()
	if n := len(r.server.inputs.free); n >= maxReaders/2 {
		t.Errorf("%d waiting requests have taken at least %d large buffers", waiting, n)
	}
}

func TestUnmountInterruptsRequests(t *testing.T) {
	r := startRig(t)
	r.send(opStatFS, 2)
	<-r.entered
	r.kernel.Close()
	r.server.Wait()
}

func TestSecondCallerAfterQuietPeriod(t *testing.T) {
	r := startRig(t)
	defer time.AfterFunc(10*time.Second, func() { close(r.gate) }).Stop()
	for range 2 {
		for range maxQuietWatches + 2*maxSpareRequests {
			r.send(opGetAttr, 2)
			r.expect(2)
		}
		r.send(opStatFS, 2)
		<-r.entered
		r.send(opGetAttr, 4)
		r.expect(4)
		r.gate <- struct{}{}
		r.expect(2)
	}
}

// Workers leave and rejoin concurrently. If that ever lost a watch, a request would stay unread forever.
func TestRequestsAreReadWhileOthersWait(t *testing.T) {
	r := startRig(t)
	random := rand.New(rand.NewPCG(1, 0))
	for range 100 {
		waiting := 1 + random.Uint64N(2*maxReaders)
		for i := range waiting {
			r.send(opGetAttr, 4*i)
			r.send(opStatFS, 4*i+2)
			<-r.entered
			r.expect(4 * i)
		}
		for range waiting {
			r.gate <- struct{}{}
			r.receive()
		}
	}
}

func TestLimitsGrowWithinMemory(t *testing.T) {
	const request = 1 << 20
	for cpus := 1; cpus <= 1024; cpus *= 2 {
		for memory := int64(512 << 20); memory <= 4<<40; memory *= 2 {
			l := ChooseLimits(cpus, memory, request)
			budget := resources.Divide(memory)
			allowed := budget.FUSEBackground + budget.FUSEReaders
			if l.Readers < 1 || l.Background < 64 || int64(l.Background+l.Readers)*request > allowed {
				t.Errorf("%d CPUs and %d bytes: %+v", cpus, memory, l)
			}
		}
	}
	if got, want := ChooseLimits(100, 1<<40, request), (Limits{Background: 800, Readers: 50}); got != want {
		t.Errorf("a large host has %+v, want %+v", got, want)
	}
}
