package bench

import (
	"context"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/posix"
)

// Place is where a benchmark works.
type Place struct {
	Servers []string `json:"servers,omitempty"` // of a cluster, used when Dir is empty; nil means as for [client.Config]
	Dir     string   `json:"dir,omitempty"`     // any directory, which may be a mount
}

// files is the file system under test. Names begin with a slash and are relative to the place.
type files interface {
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

// open connects to the place. Calls on its files end when ctx does, except in directories.
func (p Place) open(ctx context.Context) (files, error) {
	if p.Dir != "" {
		return directory(p.Dir), nil
	}
	c, err := client.Dial(ctx, client.Config{Servers: p.Servers, Umask: new(posix.Mode)})
	if err != nil {
		return nil, err
	}
	return remote{c.WithContext(ctx)}, nil
}

// within returns files whose calls end when ctx does, except in directories.
func within(ctx context.Context, f files) files {
	if r, ok := f.(remote); ok {
		return remote{r.WithContext(ctx)}
	}
	return f
}

type remote struct{ *client.FS }

func (r remote) OpenFile(name string, flag int, perm fs.FileMode) (file, error) {
	f, err := r.FS.OpenFile(name, flag, perm)
	if err != nil {
		return nil, err
	}
	return f, nil
}

type directory string

func (d directory) at(name string) string { return filepath.Join(string(d), name) }

func (d directory) OpenFile(name string, flag int, perm fs.FileMode) (file, error) {
	// os.OpenFile would add system calls for Go's poller, which mdtest and IOR do not make.
	for name := d.at(name); ; {
		fd, err := unix.Open(name, flag|unix.O_CLOEXEC, uint32(perm))
		if err == nil {
			return os.NewFile(uintptr(fd), name), nil
		} else if err != unix.EINTR {
			return nil, &fs.PathError{Op: "open", Path: name, Err: err}
		}
	}
}

func (d directory) MkdirAll(name string, perm fs.FileMode) error {
	return os.MkdirAll(d.at(name), perm)
}
func (d directory) Stat(name string) (fs.FileInfo, error)      { return os.Stat(d.at(name)) }
func (d directory) Remove(name string) error                   { return os.Remove(d.at(name)) }
func (d directory) RemoveAll(name string) error                { return os.RemoveAll(d.at(name)) }
func (d directory) ReadDir(name string) ([]fs.DirEntry, error) { return os.ReadDir(d.at(name)) }
func (d directory) Close() error                               { return nil }

// mount is a line of /proc/self/mounts.
type mount struct {
	source, kind string
	within       string // the path below it that was asked for
}

// mountOf returns what is mounted where dir lies.
func mountOf(dir string) (mount, error) {
	dir, err := filepath.Abs(dir)
	if err == nil {
		dir, err = filepath.EvalSymlinks(dir)
	}
	if err != nil {
		return mount{}, err
	}
	table, err := os.ReadFile("/proc/self/mounts")
	if err != nil {
		return mount{}, err
	}
	var found mount
	longest := -1
	for line := range strings.Lines(string(table)) {
		f := strings.Fields(line)
		if len(f) < 3 {
			continue
		}
		at := unescape(f[1])
		if inside := at == "/" || dir == at || strings.HasPrefix(dir, at+"/"); inside && len(at) >= longest {
			found, longest = mount{unescape(f[0]), f[2], dir[len(at):]}, len(at)
		}
	}
	return found, nil
}

// unescape reads a name as the kernel writes it into its table, with blanks as \040.
func unescape(s string) string {
	var b strings.Builder
	for i := 0; i < len(s); i++ {
		if s[i] == '\\' && i+3 < len(s) {
			if c, err := strconv.ParseUint(s[i+1:i+4], 8, 8); err == nil {
				b.WriteByte(byte(c))
				i += 3
				continue
			}
		}
		b.WriteByte(s[i])
	}
	return b.String()
}

// Cluster returns the servers behind the place, and whether there are any: those of a cluster, or of one that is mounted there.
func (p Place) Cluster() ([]string, bool) {
	if p.Dir == "" {
		return p.Servers, true
	}
	m, err := mountOf(p.Dir)
	if err != nil || !strings.HasSuffix(m.kind, "benchfs") {
		return nil, false
	}
	servers := strings.Split(m.source, ",")
	if slices.Contains(servers, "benchfs") { // mounted with the default
		servers = nil
	}
	return servers, true
}

// forget drops what the kernel holds of the files below root, or of everything when the machine may be asked to.
func (d directory) forget(root string, machine bool) error {
	if machine {
		unix.Sync()
		return os.WriteFile("/proc/sys/vm/drop_caches", []byte("3\n"), 0)
	}
	return filepath.WalkDir(d.at(root), func(name string, e fs.DirEntry, err error) error {
		if err != nil || !e.Type().IsRegular() {
			return err
		}
		f, err := os.Open(name)
		if err != nil {
			return err
		}
		defer f.Close()
		if err := f.Sync(); err != nil {
			return err
		}
		return unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED)
	})
}
