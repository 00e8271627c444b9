package fusedev

import (
	"cmp"
	"fmt"
	"os"
	"sync"
	"time"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"
)

// Device is an open /dev/fuse. Its exported methods are safe for concurrent use.
type Device struct {
	file *os.File // nonblocking, and in the runtime's poller

	// fd is the descriptor of file. A server's workers use it directly, since they end before Close. All others must
	// go through ifOpen.
	fd int

	// inner and outer are epoll sets. Each request wakes all pollers of the device, whatever their event masks, and
	// adding the device to a set is slow. So it stays in inner, and watch switches the mask that inner has in outer.
	inner, outer int

	// alarm is a timerfd in the outer set. A timer of the runtime would wake a thread even if it was postponed.
	alarm int

	outerFile *os.File // outer, for the runtime's poller
	close     func()
}

// NewDevice takes ownership of file.
func NewDevice(file *os.File) (*Device, error) {
	// Only a descriptor that is nonblocking when it becomes an os.File is added to the runtime's poller.
	defer file.Close()
	fd, dupErr := unix.FcntlInt(file.Fd(), unix.F_DUPFD_CLOEXEC, 0)
	modeErr := unix.SetNonblock(fd, true)

	inner, innerErr := unix.EpollCreate1(unix.EPOLL_CLOEXEC)
	outer, outerErr := unix.EpollCreate1(unix.EPOLL_CLOEXEC)
	alarm, alarmErr := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_CLOEXEC)
	d := &Device{file: os.NewFile(uintptr(fd), file.Name()), fd: fd, inner: inner, outer: outer, alarm: alarm}
	err := cmp.Or(dupErr, modeErr, innerErr, outerErr, alarmErr)
	if err == nil {
		err = d.linkPollers()
	}

	// Closing a descriptor of -1 does no harm, so one function also cleans up after any failure above.
	d.outerFile = os.NewFile(uintptr(outer), "epoll")
	d.close = sync.OnceFunc(func() {
		_ = d.outerFile.Close()
		_ = unix.Close(inner)
		_ = unix.Close(alarm)
		_ = d.file.Close()
	})
	if err != nil {
		d.Close()
		return nil, fmt.Errorf("poll the FUSE device: %w", err)
	}
	return d, nil
}

// linkPollers fills the epoll sets. The device starts out unwatched.
func (d *Device) linkPollers() error {
	// os.NewFile does not report that the poller has refused a descriptor, but this does. Readers would otherwise spin.
	if err := d.file.SetReadDeadline(time.Time{}); err != nil {
		return err
	}

	// The alarm is edge-triggered, so that it need not be read after it has fired.
	onExpiry := &unix.EpollEvent{Events: unix.EPOLLIN | unix.EPOLLET}
	if err := unix.EpollCtl(d.outer, unix.EPOLL_CTL_ADD, d.alarm, onExpiry); err != nil {
		return err
	}
	if err := unix.EpollCtl(d.inner, unix.EPOLL_CTL_ADD, d.fd, &unix.EpollEvent{Events: unix.EPOLLIN}); err != nil {
		return err
	}
	if err := unix.EpollCtl(d.outer, unix.EPOLL_CTL_ADD, d.inner, &unix.EpollEvent{}); err != nil {
		return err
	}

	// os.NewFile adds a nonblocking descriptor to the runtime's poller, so that waiting for it occupies no thread.
	return unix.SetNonblock(d.outer, true)
}

// Close releases the descriptors. Its server must not be running. Later notifications fail with EBADF.
func (d *Device) Close() { d.close() }

// ifOpen calls use, during which Close cannot release d.fd. After Close it returns EBADF.
func (d *Device) ifOpen(use func() error) error {
	var err error = unix.EBADF
	raw, _ := d.file.SyscallConn() // fails only for nil
	_ = raw.Control(func(uintptr) { err = use() })
	return err
}

// read returns the size of the next request, and whether it has had to wait for one. It records the request in b.
func (d *Device) read(p []byte, b *backgroundTable) (n int, waited bool, err error) {
	for {
		n, err = b.read(d.fd, p)
		switch {
		case err == unix.EAGAIN:
			// The read stays outside of the callback, because os.File admits one caller at a time. Waiting fails only
			// once the connection has ended, which the next read reports.
			raw, _ := d.file.SyscallConn() // fails only for nil
			_ = raw.Read(isReadable)
			waited = true
		case err == unix.EINTR, err == unix.ENOENT: // the latter means that the request was interrupted
		case n == 0 && err == nil:
			return 0, waited, unix.ENODEV
		default:
			return n, waited, err
		}
	}
}

// write sends a message, which may wait for the kernel's locks.
func (d *Device) write(parts ...[]byte) (err error) {
	for err = unix.EINTR; err == unix.EINTR; {
		_, err = unix.Writev(d.fd, parts)
	}
	return err
}

// watch sets whether awaitRequest returns for the next pending request.
func (d *Device) watch(on bool) {
	var event unix.EpollEvent
	if on {
		event.Events = unix.EPOLLIN | unix.EPOLLONESHOT
	}
	_ = unix.EpollCtl(d.outer, unix.EPOLL_CTL_MOD, d.inner, &event) // allocates nothing, so it cannot fail
}

// setAlarm makes awaitRequest return after delay. It replaces the last alarm.
func (d *Device) setAlarm(delay time.Duration) {
	_ = unix.TimerfdSettime(d.alarm, 0, &unix.ItimerSpec{Value: unix.NsecToTimespec(int64(delay))}, nil) // cannot fail
}

// awaitRequest blocks until the device has a request while it is watched, or the alarm fires. It fails after Close.
func (d *Device) awaitRequest() error {
	raw, _ := d.outerFile.SyscallConn() // fails only for nil
	return raw.Read(takeEvent)
}

// IsAborted reports whether the kernel has dropped the connection, as after umount -f.
func (d *Device) IsAborted() bool {
	return d.ifOpen(func() error {
		// With an empty event mask, poll reports only errors.
		if n, _ := unix.Poll([]unix.PollFd{{Fd: int32(d.fd)}}, 0); n > 0 {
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
	// A notification carries its kind in the status field. go-fuse defines the kinds as negative numbers.
	h := fuse.OutHeader{Status: -kind, Length: uint32(outHeaderBytes + len(message) + len(data))}
	return fuse.ToStatus(d.ifOpen(func() error { return d.write(encode(h), message, data) }))
}
