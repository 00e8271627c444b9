package fusedev

import (
	"cmp"
	"errors"
	"os"
	"strconv"
	"syscall"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"
)

// Device is an open /dev/fuse. Its exported methods are safe for concurrent use.
type Device struct {
	File *os.File // in blocking mode, so that the kernel wakes a reader directly

	epoll    *os.File // contains File while it is watched
	raw      syscall.RawConn
	rawEpoll syscall.RawConn
	watched  bool
}

// NewDevice takes ownership of file.
func NewDevice(file *os.File) (*Device, error) {
	fd, err := unix.EpollCreate1(unix.EPOLL_CLOEXEC)
	if err != nil {
		return nil, errors.Join(os.NewSyscallError("epoll_create1", err), file.Close())
	}
	_ = unix.SetNonblock(fd, true) // cannot fail; makes the runtime poll it
	d := &Device{File: file, epoll: os.NewFile(uintptr(fd), "epoll")}
	d.raw, _ = file.SyscallConn() // fails only for nil
	d.rawEpoll, _ = d.epoll.SyscallConn()
	return d, nil
}

// Close releases the descriptor once no call uses it. Later calls fail with EBADF.
func (d *Device) Close() { _, _ = d.epoll.Close(), d.File.Close() }

func withFD(c syscall.RawConn, use func(fd int) error) error {
	var err error = unix.EBADF
	_ = c.Control(func(fd uintptr) { err = use(int(fd)) })
	return err
}

func (d *Device) read(p []byte) (n int, err error) {
	// ENOENT means that the request was interrupted.
	for err = unix.EINTR; err == unix.EINTR || err == unix.ENOENT; {
		err = withFD(d.raw, func(fd int) (err error) {
			n, err = unix.Read(fd, p)
			return err
		})
	}
	if n == 0 && err == nil {
		return 0, unix.ENODEV
	}
	return n, err
}

func (d *Device) write(parts ...[]byte) error {
	return withFD(d.raw, func(fd int) (err error) {
		for err = unix.EINTR; err == unix.EINTR; {
			_, err = unix.Writev(fd, parts)
		}
		return err
	})
}

// watch makes awaitRequest return once a request is pending. Calls of watch and unwatch must be serialized.
func (d *Device) watch() error {
	err := d.controlEpoll(unix.EPOLL_CTL_ADD)
	d.watched = err == nil
	return err
}

// unwatch removes the device from the set. With just an empty event mask, each request would still wake a thread.
func (d *Device) unwatch() {
	if d.watched {
		d.watched = false
		_ = d.controlEpoll(unix.EPOLL_CTL_DEL) // fails only after Close
	}
}

func (d *Device) controlEpoll(op int) error {
	return withFD(d.rawEpoll, func(epoll int) error {
		return withFD(d.raw, func(fd int) error {
			return unix.EpollCtl(epoll, op, fd, &unix.EpollEvent{Events: unix.EPOLLIN | unix.EPOLLONESHOT})
		})
	})
}

// awaitRequest fails after Close.
func (d *Device) awaitRequest() error {
	return d.rawEpoll.Read(func(fd uintptr) bool {
		n, _ := unix.EpollWait(int(fd), make([]unix.EpollEvent, 1), 0)
		return n > 0
	})
}

// interruptReads ends the reads in progress, until done. A signal restarts each, which then fails with EAGAIN.
func (d *Device) interruptReads(done func() bool) error {
	return withFD(d.raw, func(fd int) error {
		err := unix.SetNonblock(fd, true)
		for ; err == nil && !done(); time.Sleep(pollInterval) {
			var threads []os.DirEntry
			threads, err = os.ReadDir("/proc/self/task")
			for _, t := range threads {
				tid, _ := strconv.Atoi(t.Name())
				_ = unix.Tgkill(os.Getpid(), tid, unix.SIGURG) // the Go runtime expects spurious ones
			}
		}
		return cmp.Or(err, unix.SetNonblock(fd, false))
	})
}

// repeatInterrupt makes the kernel send the interrupt of a request again.
func (d *Device) repeatInterrupt(request uint64) {
	const interruptBit = 1
	_ = d.write(encodeError(request|interruptBit, fuse.EAGAIN)) // fails if there was none
}

// IsAborted reports whether the kernel has dropped the connection, as after umount -f.
func (d *Device) IsAborted() bool {
	return withFD(d.raw, func(fd int) error {
		if n, _ := unix.Poll([]unix.PollFd{{Fd: int32(fd)}}, 0); n > 0 {
			return unix.ENODEV
		}
		return nil
	}) != nil
}

// InodeNotify invalidates a node's attributes and, unless off is negative, n bytes of its pages, or all from off on if
// n is not positive.
func (d *Device) InodeNotify(node uint64, off, n int64) fuse.Status {
	return d.notify(fuse.NOTIFY_INVAL_INODE, encode(fuse.NotifyInvalInodeOut{Ino: node, Off: off, Length: n}), nil)
}

// InodeNotifyStoreCache copies data into a node's pages at byte offset off, and raises its size to cover them.
func (d *Device) InodeNotifyStoreCache(node uint64, off int64, data []byte) fuse.Status {
	store := fuse.NotifyStoreOut{Nodeid: node, Offset: uint64(off), Size: uint32(len(data))}
	return d.notify(fuse.NOTIFY_STORE_CACHE, encode(store), data)
}

// EntryNotify invalidates a dentry.
func (d *Device) EntryNotify(dir uint64, name string) fuse.Status {
	entry := fuse.NotifyInvalEntryOut{Parent: dir, NameLen: uint32(len(name))}
	return d.notify(fuse.NOTIFY_INVAL_ENTRY, encode(entry), []byte(name+"\x00"))
}

func (d *Device) notify(kind int32, message, data []byte) fuse.Status {
	h := fuse.OutHeader{Status: -kind, Length: uint32(outHeaderBytes + len(message) + len(data))}
	return fuse.ToStatus(d.write(encode(h), message, data))
}
