package fusefs

import (
	"context"
	"fmt"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/mount/fusefs/fusedev"
)

// The kernel fails all calls on a mount once its /dev/fuse is closed. But a killed server may never close it. A thread
// that sends a notification waits for the lock of a page or directory, and no signal ends that wait. If the lock's
// holder is waiting for a response from the same server, both hang until another process steps in.

// Connection is a supervisor's copy of a mount's /dev/fuse. Until it is closed, calls on a dead mount wait.
type Connection struct{ fd int }

// SendConnection is the counterpart of [ReceiveConnection].
func (m *Mount) SendConnection(socket int) error {
	return os.NewSyscallError("sendmsg", m.server.SendTo(socket))
}

// IsDisconnected reports whether the kernel sends no more requests, as after an unmount or an abort.
func (m *Mount) IsDisconnected() bool { return m.server.IsAborted() }

// ReceiveConnection receives a connection from a Unix socket.
func ReceiveConnection(socket int) (*Connection, error) {
	fd, err := receiveFD(socket)
	if err != nil {
		return nil, fmt.Errorf("receive the FUSE connection: %w", err)
	}
	return &Connection{fd}, nil
}

// Close must be called only once.
func (c *Connection) Close() { _ = unix.Close(c.fd) }

// FailRequests responds in place of the killed server of the mount on dir, so that its last threads can exit. It
// returns when ctx ends. Unlike [Abort], it also works in a container.
func (c *Connection) FailRequests(ctx context.Context, dir string) {
	// Most servers have exited before the first pass. A longer pause would delay the errors of the others' callers.
	const pause = 50 * time.Millisecond

	// Only the server knew which requests it had read. But the kernel numbers them in sequence, so each pass tries the
	// IDs below the newest one, and goes twice as far back as the pass before.
	var newest uint64
	for depth := uint64(1024); backoff.Sleep(ctx, pause); depth = max(depth, min(2*depth, newest)) {
		// On an idle mount, this request reveals the newest ID. It ends with the next pass, or with the connection.
		go func() { _ = unix.Statfs(dir, new(unix.Statfs_t)) }()

		newest = max(newest, fusedev.FailUnread(c.fd, maxRequestBytes))
		for id := newest; id > 0 && newest-id < depth && ctx.Err() == nil; id-- {
			fusedev.FailRequest(c.fd, id)
		}
	}
}

// ReadDevice returns the device number of the file system at dir, without a request to its server.
func ReadDevice(dir string) (uint64, error) {
	var root unix.Statx_t
	err := unix.Statx(unix.AT_FDCWD, dir, unix.AT_STATX_DONT_SYNC, 0, &root)
	return unix.Mkdev(root.Dev_major, root.Dev_minor), os.NewSyscallError("statx", err)
}

// Abort fails all calls on this user's mount with that device number. It needs the fusectl file system, which systemd
// mounts, but most containers lack.
func Abort(device uint64) error {
	return os.WriteFile(fmt.Sprintf("/sys/fs/fuse/connections/%d/abort", unix.Minor(device)), []byte("1"), 0)
}
