package fusedev

import (
	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"
)

// SendTo sends the device's descriptor over a Unix socket.
func (d *Device) SendTo(socket int) error {
	return d.ifOpen(func() error { return unix.Sendmsg(socket, []byte{0}, unix.UnixRights(d.fd), nil, 0) })
}

// FailUnread fails a batch of the requests that wait on the device fd, whose server is dead. It returns the highest of
// their IDs, or 0.
func FailUnread(fd, maxWrite int) (newest uint64) {
	// Without a limit, programs that retry at once could keep this from returning.
	const maxRequests = 1024
	buf := (&inputPool{maxWrite: maxWrite}).get()
	for range maxRequests {
		if _, err := unix.Read(fd, buf); err != nil {
			break
		}
		id := decode[fuse.InHeader](buf).Unique
		FailRequest(fd, id)
		newest = max(newest, id)
	}
	return newest
}

// FailRequest responds with ENOTCONN. The kernel ignores that unless a request with this ID awaits its response.
func FailRequest(fd int, id uint64) {
	_, _ = unix.Write(fd, encodeError(id, fuse.Status(unix.ENOTCONN)))
}
