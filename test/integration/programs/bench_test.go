package programs

import (
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"sync"
	"sync/atomic"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/test/e2e"
)

// backend is the file system being measured: a directory on this host, or the client library.
type backend interface {
	OpenFile(name string, flag int) (file, error)
	Mkdir(name string) error
	Stat(name string) error
	Remove(name string) error
}

type file interface {
	io.ReaderAt
	io.WriterAt
	io.Closer
}

type dirBackend string

func (d dirBackend) OpenFile(name string, flag int) (file, error) {
	return os.OpenFile(filepath.Join(string(d), name), flag, 0o644)
}

func (d dirBackend) Mkdir(name string) error  { return os.Mkdir(filepath.Join(string(d), name), 0o755) }
func (d dirBackend) Remove(name string) error { return os.Remove(filepath.Join(string(d), name)) }
func (d dirBackend) Stat(name string) error {
	_, err := os.Stat(filepath.Join(string(d), name))
	return err
}

type clientBackend struct{ *client.FS }

func (l clientBackend) OpenFile(name string, flag int) (file, error) {
	return l.FS.OpenFile(name, flag, 0o644)
}
func (l clientBackend) Mkdir(name string) error { return l.FS.Mkdir(name, 0o755) }
func (l clientBackend) Stat(name string) error {
	_, err := l.FS.Stat(name)
	return err
}

// BenchmarkMount compares a mount with the client library, the local disk and tmpfs.
func BenchmarkMount(b *testing.B) {
	e2e.NeedMount(b)
	c := e2e.Up(b, 1)
	memory := b.TempDir()
	if err := unix.Mount("benchfs-bench", memory, "tmpfs", 0, "size=2g,nr_inodes=0"); err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { _ = unix.Unmount(memory, unix.MNT_DETACH) })
	mount, disk := dirBackend(c.MountForeground().Dir), dirBackend(b.TempDir())
	backends := []struct {
		name string
		backend
	}{{"mount", mount}, {"library", clientBackend{c.Client()}}, {"disk", disk}, {"memory", dirBackend(memory)}}
	for _, op := range []string{"write", "read"} {
		for _, size := range []int{1 << 20, 4 << 10} {
			for _, p := range backends {
				b.Run(fmt.Sprintf("%s=%dKiB/%s", op, size>>10, p.name), func(b *testing.B) {
					benchmarkIO(b, p, op, size)
				})
			}
		}
	}
	for _, clients := range []int{1, 2} {
		for _, dirs := range []string{"own", "shared"}[:clients] {
			for _, op := range []string{"create", "stat", "open", "unlink"} {
				for _, p := range backends {
					b.Run(fmt.Sprintf("%s/clients=%d/dir=%s/%s", op, clients, dirs, p.name), func(b *testing.B) {
						benchmarkMetadata(b, p, op, clients, dirs == "shared")
					})
				}
			}
		}
	}
	for step := range treeSteps {
		for _, p := range backends {
			if dir, ok := p.backend.(dirBackend); ok {
				b.Run(treeSteps[step].name+"/"+p.name, func(b *testing.B) { benchmarkTree(b, string(dir), step) })
			}
		}
	}
}

// fileBytes is the size of the file that is read and written.
const fileBytes = 256 << 20

// benchmarkIO reads or writes size bytes per operation: sequentially for 1 MiB, at random offsets
// for smaller sizes. It starts with a cold page cache.
func benchmarkIO(b *testing.B, p backend, op string, size int) {
	f, err := p.OpenFile("data", os.O_RDWR|os.O_CREATE)
	if err != nil {
		b.Fatal(err)
	}
	defer f.Close()
	buf := make([]byte, 1<<20)
	for off := int64(0); off < fileBytes; off += int64(len(buf)) {
		if _, err := f.WriteAt(buf, off); err != nil {
			b.Fatal(err)
		}
	}
	if local, ok := f.(*os.File); ok {
		if err := local.Sync(); err != nil {
			b.Fatal(err)
		}
		if err := unix.Fadvise(int(local.Fd()), 0, 0, unix.FADV_DONTNEED); err != nil {
			b.Fatal(err)
		}
	}
	call := f.ReadAt
	if op == "write" {
		call = f.WriteAt
	}
	b.SetBytes(int64(size))
	b.ResetTimer()
	for i := range b.N {
		at := i % (fileBytes / size)
		if size < 1<<20 {
			at = rand.IntN(fileBytes / size)
		}
		if _, err := call(buf[:size], int64(at)*int64(size)); err != nil {
			b.Fatal(err)
		}
	}
}

var runs atomic.Int64

// benchmarkMetadata creates, stats, opens or unlinks b.N empty files.
func benchmarkMetadata(b *testing.B, p backend, op string, clients int, shared bool) {
	dirs := make([]string, clients)
	for i := range dirs {
		if shared && i > 0 {
			dirs[i] = dirs[0]
			continue
		}
		dirs[i] = fmt.Sprint("meta", runs.Add(1))
		if err := p.Mkdir(dirs[i]); err != nil {
			b.Fatal(err)
		}
	}
	all := func(fn func(name string) error) {
		var group sync.WaitGroup
		for c := range clients {
			group.Go(func() {
				for i := c; i < b.N; i += clients {
					if err := fn(dirs[c] + "/" + strconv.Itoa(i)); err != nil {
						b.Error(err)
						return
					}
				}
			})
		}
		group.Wait()
	}
	open := func(flag int) func(string) error {
		return func(name string) error {
			f, err := p.OpenFile(name, flag)
			if err != nil {
				return err
			}
			return f.Close()
		}
	}
	create := open(os.O_WRONLY | os.O_CREATE | os.O_EXCL)
	calls := map[string]func(string) error{
		"create": create, "stat": p.Stat, "open": open(os.O_RDONLY), "unlink": p.Remove,
	}
	if op != "create" {
		all(create)
	}
	b.ResetTimer()
	all(calls[op])
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "op/s")
}

// treeSteps operate on about 1,500 files from the Go source tree.
var treeSteps = []struct{ name, script string }{
	{"copy-tree", `cp -r --no-preserve=mode "$(go env GOROOT)/src/net" "$(go env GOROOT)/src/go" .`},
	{"grep-tree", `test "$(grep -r func net go | wc -l)" -gt 1000`},
	{"remove-tree", `rm -r net go`},
}

// benchmarkTree runs all treeSteps in dir and times the one at index measured.
func benchmarkTree(b *testing.B, dir string, measured int) {
	b.StopTimer()
	for range b.N {
		for i, step := range treeSteps {
			cmd := exec.Command("sh", "-euc", step.script)
			cmd.Dir = dir
			if i == measured {
				b.StartTimer()
			}
			out, err := cmd.CombinedOutput()
			b.StopTimer()
			if err != nil {
				b.Fatalf("%s: %v\n%s", step.name, err, out)
			}
		}
	}
}
