package fusedev

import (
	"io"
	"log"
	"math/rand/v2"
	"os"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"
)

// slowFS takes long for each write and release, compared with a marker's round trip.
type slowFS struct {
	fuse.RawFileSystem
	released atomic.Bool
}

func (*slowFS) Write(<-chan struct{}, *fuse.WriteIn, []byte) (uint32, fuse.Status) {
	time.Sleep(time.Millisecond)
	return 0, fuse.OK
}

func (f *slowFS) Release(<-chan struct{}, *fuse.ReleaseIn) {
	time.Sleep(time.Millisecond)
	f.released.Store(true)
}

// queueModel imitates the kernel's background queue.
type queueModel struct {
	kernel  *os.File
	slots   int
	lastID  uint64
	waiting [][]fuse.InHeader // chains, in which each request is queued by the response to the previous one
	active  map[uint64][]fuse.InHeader
}

func (m *queueModel) fillSlots() {
	for ; len(m.waiting) > 0 && len(m.active) < m.slots; m.waiting = m.waiting[1:] {
		m.lastID++
		h := m.waiting[0][0]
		h.Unique = m.lastID
		m.active[h.Unique] = m.waiting[0][1:]
		_, _ = m.kernel.Write(encode(fuse.WriteIn{InHeader: h}))
	}
}

func (m *queueModel) run() {
	for b := make([]byte, 256); ; m.fillSlots() {
		if _, err := m.kernel.Read(b); err != nil {
			return
		}
		id := decode[fuse.OutHeader](b).Unique
		if id == 0 {
			marker := decode[fuse.NotifyRetrieveOut](b[outHeaderBytes:]).NotifyUnique
			_, _ = m.kernel.Write(encode(fuse.InHeader{Opcode: opNotifyReply, Unique: marker}))
		} else if rest := m.active[id]; len(rest) > 0 {
			m.waiting = append(m.waiting, rest)
		}
		delete(m.active, id)
	}
}

func TestBarrierCoversDelayedRelease(t *testing.T) {
	const closed, other = 5, 6
	for seed := range uint64(40) {
		random := rand.New(rand.NewPCG(seed, 0))
		ends := must(unix.Socketpair(unix.AF_UNIX, unix.SOCK_SEQPACKET|unix.SOCK_NONBLOCK, 0))
		m := &queueModel{kernel: os.NewFile(uintptr(ends[1]), "kernel"), slots: 4, active: map[uint64][]fuse.InHeader{}}
		must(m.kernel.Write(encode(fuse.InitIn{Opcode: opInit, Major: 7, Minor: 31})))
		fs := &slowFS{RawFileSystem: fuse.NewDefaultRawFileSystem()}
		o := &fuse.MountOptions{MaxWrite: 64 << 10, Logger: log.New(io.Discard, "", 0)}
		device := must(NewDevice(os.NewFile(uintptr(ends[0]), "device")))
		s := must(NewServer(device, fs, o, Limits{Readers: maxReaders, Background: m.slots}))
		s.FindSize = func(uint64) int64 { return 0 }
		must(m.kernel.Read(make([]byte, 256)))

		for range random.IntN(3 * m.slots) {
			m.waiting = append(m.waiting, []fuse.InHeader{{Opcode: opWrite, NodeId: other}})
		}
		write := fuse.InHeader{Opcode: opWrite, NodeId: closed}
		chain := []fuse.InHeader{write, write, {Opcode: opRelease, NodeId: closed}}
		m.waiting = append(m.waiting, chain[random.IntN(len(chain)):])
		m.fillSlots()
		go m.run()
		s.Start()

		if err := s.AwaitBackground(t.Context(), closed); err != nil || !fs.released.Load() {
			t.Errorf("seed %d: AwaitBackground = %v, and the file is not released", seed, err)
		}
		m.kernel.Close()
		s.Wait()
	}
}
