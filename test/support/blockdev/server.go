package blockdev

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/rpc"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fs"
	"github.com/hanwen/go-fuse/v2/fuse"
)

const (
	fileName    = "disk"
	sectorBytes = 512 // the unit of atomic writes
)

// server writes through to the image, and keeps the previous contents until the next flush.
type server struct {
	fs.Inode
	image *os.File

	mu      sync.Mutex
	faults  Faults
	writes  int64
	durable map[int64][sectorBytes]byte // last flushed contents of each dirty sector, by byte offset
}

// Main runs the server and exits if this process was started by [Start]. Otherwise it returns.
func Main() {
	if os.Getenv(serverEnv) == "" {
		return
	}
	if err := serve(os.Args[1], os.Args[2]); err != nil {
		fmt.Fprintln(os.Stderr, "blockdev:", err)
		os.Exit(1)
	}
	os.Exit(0)
}

func serve(image, dir string) error {
	file, err := os.OpenFile(image, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	s := &server{image: file, durable: map[int64][sectorBytes]byte{}}
	root := &fs.Inode{}
	_, err = fs.Mount(dir, root, &fs.Options{
		DirectMount: true, FsName: "blockdev", MaxWrite: 1 << 20, DisableSplice: true,
		OnAdd: func(ctx context.Context) {
			root.AddChild(fileName, root.NewPersistentInode(ctx, s, fs.StableAttr{Mode: syscall.S_IFREG}), false)
		},
	})
	if err != nil {
		return fmt.Errorf("mount %s: %w", dir, err)
	}
	if err := rpc.RegisterName("device", s); err != nil {
		return err
	}
	rpc.ServeConn(pipes{os.Stdin, os.Stdout})
	return nil
}

// Getattr implements [fs.NodeGetattrer].
func (s *server) Getattr(_ context.Context, _ fs.FileHandle, out *fuse.AttrOut) syscall.Errno {
	info, err := s.image.Stat()
	if err != nil {
		return fs.ToErrno(err)
	}
	out.Mode = syscall.S_IFREG | 0o600
	out.Size = uint64(info.Size())
	return 0
}

// Open implements [fs.NodeOpener].
func (s *server) Open(context.Context, uint32) (fs.FileHandle, uint32, syscall.Errno) {
	return nil, fuse.FOPEN_DIRECT_IO, 0
}

// Read implements [fs.NodeReader].
func (s *server) Read(_ context.Context, _ fs.FileHandle, p []byte, off int64) (fuse.ReadResult, syscall.Errno) {
	n, err := s.image.ReadAt(p, off)
	if err != nil && err != io.EOF {
		return nil, syscall.EIO
	}
	return fuse.ReadResultData(p[:n]), 0
}

// Write implements [fs.NodeWriter].
func (s *server) Write(_ context.Context, _ fs.FileHandle, p []byte, off int64) (uint32, syscall.Errno) {
	s.mu.Lock()
	s.writes++
	delay := s.faults.WriteDelay
	s.mu.Unlock()
	time.Sleep(delay)

	s.mu.Lock()
	defer s.mu.Unlock()
	contains := func(marker string) bool { return marker != "" && bytes.Contains(p, []byte(marker)) }
	if s.faults.Offline || contains(s.faults.Reject) {
		return 0, syscall.EIO
	}
	for at := off - off%sectorBytes; at < off+int64(len(p)); at += sectorBytes {
		if _, dirty := s.durable[at]; dirty {
			continue
		}
		var old [sectorBytes]byte
		if _, err := s.image.ReadAt(old[:], at); err != nil {
			return 0, syscall.EIO
		}
		s.durable[at] = old
	}
	n, err := s.image.WriteAt(p, off)
	if contains(s.faults.CutOn) {
		for _, pid := range s.faults.Kill {
			_ = syscall.Kill(pid, syscall.SIGKILL)
		}
		s.faults.Offline = true
	}
	return uint32(n), fs.ToErrno(err)
}

// Fsync implements [fs.NodeFsyncer]. The loop driver turns a cache flush into this call.
func (s *server) Fsync(context.Context, fs.FileHandle, uint32) syscall.Errno {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.faults.Offline {
		return syscall.EIO
	}
	clear(s.durable)
	return 0
}

// Inject serves [Device.Inject].
func (s *server) Inject(f Faults, _ *bool) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.faults = f
	return nil
}

// Status serves [Device.Status].
func (s *server) Status(_ bool, out *Status) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	*out = Status{Writes: s.writes, Offline: s.faults.Offline}
	return nil
}

// PowerCycle serves [Device.PowerCycle].
func (s *server) PowerCycle(seed uint64, lost *int) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	rng := rand.New(rand.NewPCG(seed, 0))
	for _, at := range slices.Sorted(maps.Keys(s.durable)) {
		var cached [sectorBytes]byte
		if _, err := s.image.ReadAt(cached[:], at); err != nil {
			return err
		}
		if old := s.durable[at]; old != cached && (*lost == 0 || rng.IntN(2) == 0) {
			if _, err := s.image.WriteAt(old[:], at); err != nil {
				return err
			}
			*lost++
		}
	}
	clear(s.durable)
	s.faults = Faults{}
	return nil
}
