package mountproc

import (
	"context"
	"errors"
	"fmt"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/memstore"
	"github.com/benchfs/benchfs/internal/mount/activity"
	"github.com/benchfs/benchfs/internal/mount/fusefs"
	"github.com/benchfs/benchfs/internal/volume/session"
)

// Handover holds the descriptors through which a job's mount passes from one process to the next.
type Handover struct {
	// Store is a file in memory for a [memstore.Store]. The process that serves the mount has a lock on it.
	Store int
	// Send and Receive are a pair of datagram sockets. The first process sends the connection, and the others only
	// peek at it. It thus stays open for as long as any process has the sockets, even one that is older than the mount.
	Send, Receive int
}

// inherited is the handover of a supervised mount.
var inherited = Handover{Store: journalFD + 1, Send: journalFD + 2, Receive: journalFD + 3}

// records are the tables in Handover.Store.
type records struct {
	store    *memstore.Store
	fs       fusefs.Records
	activity activity.Records
	starts   *memstore.Table // an empty record for each process
	sealed   *memstore.Table // an empty record once the mount is sealed
	cutShort *memstore.Table // the paths that were open for writing then
}

func (h Handover) openRecords() (*records, error) {
	store, err := memstore.Open(h.Store)
	if err != nil {
		return nil, fmt.Errorf("open the mount's records: %w", err)
	}

	var last uint8
	next := func() *memstore.Table {
		last++
		return store.Table(last)
	}
	r := &records{store: store, starts: next(), sealed: next(), cutShort: next()}
	r.fs = fusefs.Records{Requests: next(), Names: next(), Attached: next(), Mappable: next(), Lost: next()}
	r.fs.Refused = next()
	r.fs.Volume = session.Records{Sessions: next(), Changes: next()}
	r.activity = activity.Records{Writers: next(), Failed: next()}
	return r, nil
}

func (h Handover) keep(c fusefs.Connection) error {
	return os.NewSyscallError("sendmsg", unix.Sendmsg(h.Send, c.Init, unix.UnixRights(c.FD), nil, 0))
}

// receive returns nil if there is no connection.
func (h Handover) receive(flags int) (*fusefs.Connection, error) {
	c, err := fusefs.ReceiveConnection(h.Receive, flags|unix.MSG_DONTWAIT)
	if errors.Is(err, unix.EAGAIN) {
		return nil, nil
	}
	return c, err
}

// HasConnection reports whether there is a mount that a new process can take over.
func (h Handover) HasConnection() bool {
	size, _ := unix.IoctlGetInt(h.Receive, unix.SIOCINQ) // cannot fail for such a socket
	return size > 0
}

// Abandon makes all calls on the mount fail, which stays in place. Its process must have been killed.
func (h Handover) Abandon(ctx context.Context) error {
	c, err := h.receive(0)
	if c == nil {
		return err
	}
	return errors.Join(h.awaitEnd(ctx, c), unix.Close(c.FD))
}

// These times are judgments.
const (
	// A killed process gets exitPatience to end by itself. After unreadPatience, even new calls are failed for it.
	exitPatience     = 500 * time.Millisecond
	unreadPatience   = 3 * time.Second
	exitPollInterval = 5 * time.Millisecond
)

// awaitEnd returns once the last thread of a killed process has ended, which releases its lock.
func (h Handover) awaitEnd(ctx context.Context, c *fusefs.Connection) error {
	var r *records
	for start := time.Now(); ctx.Err() == nil; backoff.Sleep(ctx, exitPollInterval) {
		lock := unix.Flock_t{Type: unix.F_WRLCK}
		err := unix.FcntlFlock(uintptr(h.Store), unix.F_GETLK, &lock)
		if err != nil || lock.Type == unix.F_UNLCK {
			return os.NewSyscallError("fcntl", err)
		}
		if time.Since(start) < exitPatience {
			continue
		}

		if r == nil {
			r, err = h.openRecords()
			if err != nil {
				return err
			}
		}

		// A thread that sends a notification cannot be killed while it waits for the lock of a page or directory, whose
		// holder is waiting for a response. That request has usually been read, so the others are spared at first.
		orphans := r.fs.FindOrphans(c)
		orphans.FailRead(false)
		if time.Since(start) > unreadPatience {
			orphans.FailUnread()
		}
	}
	return errors.New("the mount's process is still running after SIGKILL")
}

// takeOver makes this process the one that serves the mount. The connection is nil if it has yet to be mounted.
func (h Handover) takeOver(ctx context.Context) (*records, *fusefs.Connection, error) {
	for _, fd := range []int{h.Store, h.Send, h.Receive} {
		syscall.CloseOnExec(fd) // keeps it from fusermount
	}
	c, err := h.receive(unix.MSG_PEEK)
	if c != nil {
		err = h.awaitEnd(ctx, c)
	}
	if err != nil {
		return nil, nil, err
	}

	if err := unix.FcntlFlock(uintptr(h.Store), unix.F_SETLK, &unix.Flock_t{Type: unix.F_WRLCK}); err != nil {
		return nil, nil, fmt.Errorf("lock the mount's records: %w", err)
	}
	r, err := h.openRecords()
	if err != nil {
		return nil, nil, err
	}
	if c != nil {
		r.fs.FindOrphans(c).FailRead(true)
	}

	// With a record missing, a loss could go unnoticed.
	r.starts.Add("")
	if err := r.store.CheckComplete(); err != nil {
		return nil, nil, fmt.Errorf("take over the mount: %w", err)
	}
	return r, c, nil
}
