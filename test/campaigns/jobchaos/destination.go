package jobchaos

import (
	"encoding/binary"
	"errors"
	"io/fs"
	"os"
	"path"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"
)

// The names that stage-out keeps for itself at the top of a destination.
const (
	workDir         = ".benchfs"
	survivorsPrefix = "benchfs-partial-"
	missingList     = "benchfs-missing.txt" // in a directory of survivors
)

// entry is a file, link or directory at the destination.
type entry struct {
	mode   fs.FileMode
	data   string // the contents, or a link's target
	gid    uint32
	hasACL bool
	ctime  int64
}

// tree holds the destination's entries by relative path.
type tree map[string]entry

// destination observes a directory. The names that fanotify (Linux 5.13) reports show how far a stage-out has come.
type destination struct {
	dir string
	fd  int

	events int
}

func watchDestination(dir string) (*destination, error) {
	const flags = unix.FAN_REPORT_DFID_NAME | unix.FAN_UNLIMITED_QUEUE | unix.FAN_NONBLOCK | unix.FAN_CLOEXEC
	fd, err := unix.FanotifyInit(flags, 0)
	if err != nil {
		return nil, os.NewSyscallError("fanotify_init", err)
	}
	const mask = unix.FAN_CREATE | unix.FAN_MOVED_TO | unix.FAN_ONDIR
	if err := unix.FanotifyMark(fd, unix.FAN_MARK_ADD|unix.FAN_MARK_FILESYSTEM, mask, unix.AT_FDCWD, dir); err != nil {
		return nil, errors.Join(os.NewSyscallError("fanotify_mark", err), unix.Close(fd))
	}
	return &destination{dir: dir, fd: fd}, nil
}

func (d *destination) close() error { return unix.Close(d.fd) }

// countEvents returns how many names, including temporary ones, have appeared.
func (d *destination) countEvents() int {
	for buf := make([]byte, 4096); ; {
		n, err := unix.Read(d.fd, buf)
		if err != nil { // EAGAIN
			return d.events
		}
		for event := buf[:n]; len(event) > 0; event = event[binary.NativeEndian.Uint32(event):] {
			d.events++
		}
	}
}

// read leaves out entries that vanish meanwhile.
func (d *destination) read() (tree, error) {
	t := tree{}
	return t, fs.WalkDir(os.DirFS(d.dir), ".", func(name string, _ fs.DirEntry, walkErr error) error {
		e, err := readEntry(path.Join(d.dir, name))
		if err = errors.Join(err, walkErr); errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		t[name] = e
		return err
	})
}

func readEntry(name string) (e entry, _ error) {
	info, err := os.Lstat(name)
	if err != nil {
		return e, err
	}
	stat := info.Sys().(*syscall.Stat_t)
	_, aclErr := unix.Lgetxattr(name, "system.posix_acl_access", nil)
	e = entry{mode: info.Mode(), gid: stat.Gid, hasACL: aclErr == nil, ctime: stat.Ctim.Nano()}
	if e.mode.IsRegular() {
		var data []byte
		data, err = os.ReadFile(name)
		e.data = string(data)
	} else if !e.mode.IsDir() {
		e.data, err = os.Readlink(name)
	}
	return e, err
}

// find returns the entry that holds r, under its own name and with all its data.
func (t tree) find(r *result) (entry, bool) {
	for _, name := range []string{r.moved, r.Path} {
		if e, ok := t[name]; ok && e.holds(r) {
			return e, true
		}
	}
	return entry{}, false
}

// hasConflictCopy reports whether data is beside a path, under the name for a conflict.
func (t tree) hasConflictCopy(beside, data string) bool {
	for name, e := range t {
		if strings.HasPrefix(name, beside+".benchfs-conflict-") && e.data == data {
			return true
		}
	}
	return false
}

// listSurvivors returns the contents of each directory of survivors, by its name.
func (t tree) listSurvivors() map[string]tree {
	dirs := map[string]tree{}
	for name, e := range t {
		dir, rest, _ := strings.Cut(name, "/")
		if !strings.HasPrefix(dir, survivorsPrefix) {
			continue
		}
		if dirs[dir] == nil {
			dirs[dir] = tree{}
		}
		dirs[dir][rest] = e
	}
	return dirs
}

// isPublishing reports whether the work area has an unfinished commit record.
func (t tree) isPublishing() bool {
	for name := range t {
		isRecord, _ := path.Match(workDir+"/tx.*/record", name) // the pattern is valid
		if _, isDone := t[path.Dir(name)+"/done"]; isRecord && !isDone {
			return true
		}
	}
	return false
}

func (e entry) holds(r *result) bool {
	switch {
	case r.From != "":
		return e.mode.IsDir()
	case r.Target != "":
		return e.mode&fs.ModeSymlink != 0 && e.data == r.Target
	case r.done == 0:
		return e.mode.IsRegular() && strings.HasPrefix(e.data, r.data)
	}
	return e.mode.IsRegular() && e.data == r.data
}
