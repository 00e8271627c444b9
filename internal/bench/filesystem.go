package bench

import (
	"context"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/mounttable"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
)

// Location selects the file system under test.
type Location struct {
	Servers []string `json:"servers,omitempty"` // used if Dir is empty; nil selects the client's default
	Dir     string   `json:"dir,omitempty"`     // absolute path of a directory on any mounted file system
}

// fileSystem is the file system under test. Paths start with a slash and are relative to the
// [Location].
type fileSystem interface {
	OpenFile(name string, flag int, perm fs.FileMode) (file, error)
	MkdirAll(name string, perm fs.FileMode) error
	Stat(name string) (fs.FileInfo, error)
	Remove(name string) error
	RemoveAll(name string) error
	ReadDir(name string) ([]fs.DirEntry, error)
	Close() error
}

type file interface {
	ReadAt(p []byte, off int64) (int, error)
	WriteAt(p []byte, off int64) (int, error)
	Sync() error
	Close() error
}

// open connects to the file system. ctx cancels cluster operations, but not local ones. For cached, see
// [client.Config].
func (p Location) open(ctx context.Context, cached bool) (fileSystem, error) {
	if p.Dir != "" {
		return localFS(p.Dir), nil
	}
	c, err := client.Dial(ctx, client.Config{Servers: p.Servers, Umask: new(posix.Mode), Cached: cached})
	if err != nil {
		return nil, err
	}
	return clusterFS{c.WithContext(ctx)}, nil
}

// withContext binds f's operations to ctx. It has no effect on a local directory.
func withContext(ctx context.Context, f fileSystem) fileSystem {
	if r, ok := f.(clusterFS); ok {
		return clusterFS{r.WithContext(ctx)}
	}
	return f
}

// countOffloaded returns how many of f's lookups the nodes' metadata caches have served without the leader.
func countOffloaded(f fileSystem) int64 {
	if r, ok := f.(clusterFS); ok {
		return volume.Unwrap(r.FS).CountOffloadedLookups()
	}
	return 0
}

// flushCloses waits until the leader knows of the files that f has closed. It has no effect on a local directory.
func flushCloses(ctx context.Context, f fileSystem) error {
	if r, ok := f.(clusterFS); ok {
		return volume.Unwrap(r.FS).FlushCloses(ctx)
	}
	return nil
}

type clusterFS struct{ *client.FS }

func (r clusterFS) OpenFile(name string, flag int, perm fs.FileMode) (file, error) {
	return r.FS.OpenFile(name, flag, perm)
}

type localFS string

func (d localFS) path(name string) string { return filepath.Join(string(d), name) }

func (d localFS) OpenFile(name string, flag int, perm fs.FileMode) (file, error) {
	// os.OpenFile would add system calls for Go's poller, which mdtest and IOR do not make.
	for name := d.path(name); ; {
		fd, err := unix.Open(name, flag|unix.O_CLOEXEC, uint32(perm))
		if err == nil {
			return os.NewFile(uintptr(fd), name), nil
		} else if err != unix.EINTR {
			return nil, &fs.PathError{Op: "open", Path: name, Err: err}
		}
	}
}

func (d localFS) MkdirAll(name string, perm fs.FileMode) error {
	return os.MkdirAll(d.path(name), perm)
}
func (d localFS) Stat(name string) (fs.FileInfo, error)      { return os.Stat(d.path(name)) }
func (d localFS) Remove(name string) error                   { return os.Remove(d.path(name)) }
func (d localFS) RemoveAll(name string) error                { return os.RemoveAll(d.path(name)) }
func (d localFS) ReadDir(name string) ([]fs.DirEntry, error) { return os.ReadDir(d.path(name)) }
func (d localFS) Close() error                               { return nil }

// mountEntry is a path within a mount.
type mountEntry struct {
	mounttable.Entry
	relPath string // queried path, relative to the mount point
}

// mountOf returns the mount that contains dir, an absolute path.
func mountOf(dir string) (mountEntry, error) {
	dir, err := filepath.EvalSymlinks(dir)
	if err != nil {
		return mountEntry{}, err
	}
	table, err := mounttable.Read()
	if err != nil {
		return mountEntry{}, err
	}

	// The longest mount point that contains dir wins. Among equal ones the last does, since it covers the others.
	var found mountEntry
	longest := -1
	for _, m := range table {
		at := m.Dir
		if inside := at == "/" || dir == at || strings.HasPrefix(dir, at+"/"); inside && len(at) >= longest {
			found = mountEntry{m, dir[len(at):]}
			longest = len(at)
		}
	}
	return found, nil
}

// Cluster reports whether p refers to a BenchFS cluster, directly or through a mount, and returns
// its server addresses.
func (p Location) Cluster() ([]string, bool) {
	if p.Dir == "" {
		return p.Servers, true
	}
	m, err := mountOf(p.Dir)
	if err != nil || !m.IsBenchFS() {
		return nil, false
	}

	// The source of a job's mount is the job's name. Its servers are in the environment, like its mount point.
	if dir, err := filepath.EvalSymlinks(os.Getenv("BENCHFS_MOUNT")); err == nil && dir == m.Dir {
		return p.Servers, true
	}
	servers := strings.Split(m.Source, ",")
	if slices.Contains(servers, "benchfs") { // mounted with the default servers
		servers = nil
	}
	return servers, true
}

// dropCaches evicts the files under root from the page cache. If global is true, it drops all
// kernel caches instead.
func (d localFS) dropCaches(root string, global bool) error {
	if global {
		unix.Sync()
		return os.WriteFile("/proc/sys/vm/drop_caches", []byte("3\n"), 0)
	}
	return filepath.WalkDir(d.path(root), func(name string, e fs.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() {
			return err
		}
		f, err := os.Open(name)
		if err != nil {
			return err
		}
		defer f.Close()

		// The kernel evicts only clean pages, so dirty ones must be written first.
		if err := f.Sync(); err != nil {
			return err
		}
		return unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED)
	})
}
