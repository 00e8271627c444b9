package jobchaos

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io/fs"
	"os"
	"path"
	"strings"
	"sync"
	"syscall"

	"golang.org/x/sys/unix"
)

// entry is a file, link or directory at the destination.
type entry struct {
	mode     fs.FileMode
	data     string // the contents, or a link's target
	gid      uint32
	hasACL   bool
	ctime    int64
	appeared int // number of the event that made it visible at its path; 0 if it was there before the job
}

// tree holds the destination's entries by relative path.
type tree map[string]entry

// destination observes a directory. It learns the order in which names appear from fanotify (Linux 5.13), so one run
// shows what an interruption at any moment would have left.
type destination struct {
	dir string
	fd  int

	mu     sync.Mutex
	events int
	latest map[dentry]int // the number of each name's last event
}

type dentry struct{ dirHandle, name string }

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
	return &destination{dir: dir, fd: fd, latest: map[dentry]int{}}, nil
}

func (d *destination) close() error { return unix.Close(d.fd) }

// countEvents returns how many names, including temporary ones, have appeared.
func (d *destination) countEvents() int {
	d.mu.Lock()
	defer d.mu.Unlock()
	// An event's metadata, info header and fsid precede a struct file_handle and the name.
	const handleOffset, handleHeaderBytes = unix.FAN_EVENT_METADATA_LEN + 4 + 8, 8
	for buf := make([]byte, 4096); ; {
		n, err := unix.Read(d.fd, buf)
		if err != nil { // EAGAIN
			return d.events
		}
		for event := buf[:n]; len(event) > 0; event = event[binary.NativeEndian.Uint32(event):] {
			size := binary.NativeEndian.Uint32(event[handleOffset:])
			handle := event[handleOffset+handleHeaderBytes:]
			name, _, _ := bytes.Cut(handle[size:], []byte{0})
			d.events++
			d.latest[dentry{string(handle[:size]), string(name)}] = d.events
		}
	}
}

// read leaves out entries that vanish meanwhile.
func (d *destination) read() (tree, error) {
	t := tree{}
	return t, fs.WalkDir(os.DirFS(d.dir), ".", func(name string, _ fs.DirEntry, walkErr error) error {
		e, err := d.readEntry(path.Join(d.dir, name))
		if err = errors.Join(err, walkErr); errors.Is(err, fs.ErrNotExist) {
			return nil
		}
		e.appeared = max(e.appeared, t[path.Dir(name)].appeared)
		t[name] = e
		return err
	})
}

func (d *destination) readEntry(name string) (e entry, _ error) {
	info, statErr := os.Lstat(name)
	parent, _, err := unix.NameToHandleAt(unix.AT_FDCWD, path.Dir(name), 0)
	if err := errors.Join(statErr, err); err != nil {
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
	d.countEvents()
	d.mu.Lock()
	defer d.mu.Unlock()
	e.appeared = d.latest[dentry{string(parent.Bytes()), path.Base(name)}]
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

// hasCopy reports whether r's data is there under any name.
func (t tree) hasCopy(r *result) bool {
	for _, e := range t {
		if e.holds(r) {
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
