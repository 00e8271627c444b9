package mountproc

import (
	"context"
	"encoding/gob"
	"errors"
	"fmt"
	"net"
	"os"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/mount/activity"
	"github.com/benchfs/benchfs/internal/mount/fusefs"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/losses"
)

// The mount of a job answers its agent on a Unix socket in a private directory. It never unmounts itself: once the
// process has ended, the kernel fails all calls, which keeps tasks from the directory underneath.

// journalFD is the descriptor on which a supervised mount inherits the file for [activity.New].
const journalFD = 4

// connectionFD is the socket on which it sends its [fusefs.Connection] to the agent.
const connectionFD = 5

// Descriptor 6 must stay open, and pass to fusermount: the agent learns from it when both processes have ended.

const (
	// trimInterval is about how long a committed file stays in the journal, and would be named as possibly lost after
	// a crash. Each trim forces a commit, so doing it much more often would defeat the batching of operations.
	trimInterval = time.Second

	// finalizeWait is how long one query waits for the final commit. The agent asks again, and decides when to give up.
	finalizeWait = time.Second

	// acceptRetryDelay keeps a process that is out of descriptors from spinning.
	acceptRetryDelay = time.Second
)

// Status is the state of a job's mount. From the first query that finalizes the mount, all such queries return the same
// Report.
type Status struct {
	activity.Report
	Flushed bool   // finalized, and all changes are committed or lost
	Failure string // why the final commit has not completed, or ""

	Lost     []losses.File // the files whose acknowledged changes the mount has dropped so far
	LostMore bool          // Lost is truncated

	PageReports volume.PageReports

	SourceErrors []string // the latest errors that programs have got from attached data
	Disconnected bool     // see [fusefs.Mount.IsDisconnected]
}

const controlSocket = "mount.socket"

// withSocketPath calls f with a path of a socket in dir that is short enough for its address.
func withSocketPath[T any](dir, name string, f func(network, address string) (T, error)) (result T, _ error) {
	d, err := os.Open(dir)
	if err != nil {
		return result, err
	}
	defer d.Close()
	return f("unix", fmt.Sprintf("/proc/self/fd/%d/%s", d.Fd(), name))
}

// Query returns the status of the mount whose [Process].ControlDir is dir. With finalize, the mount first stops
// accepting changes and starts to commit all earlier ones; repeat the call until the status is Flushed.
func Query(ctx context.Context, dir string, finalize bool) (s Status, err error) {
	conn, err := withSocketPath(dir, controlSocket, net.Dial)
	if err != nil {
		return s, err
	}
	defer conn.Close()
	stop := context.AfterFunc(ctx, func() { _ = conn.Close() })
	defer stop()
	if err := gob.NewEncoder(conn).Encode(finalize); err != nil {
		return s, err
	}
	err = gob.NewDecoder(conn).Decode(&s)
	return s, err
}

func listenPrivately(dir, name string) (net.Listener, error) {
	// The file gets the mode that the socket has when it is bound, so other users can at no time connect.
	config := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) error {
		var chmodErr error
		err := c.Control(func(fd uintptr) { chmodErr = syscall.Fchmod(int(fd), 0o600) })
		return errors.Join(err, chmodErr)
	}}
	return withSocketPath(dir, name, func(network, address string) (net.Listener, error) {
		_ = os.Remove(address) // left by an earlier mount
		l, err := config.Listen(context.Background(), network, address)
		if err == nil {
			l.(*net.UnixListener).SetUnlinkOnClose(false) // the path contains a descriptor that is about to be closed
		}
		return l, err
	})
}

// jobMount serves an agent's queries.
type jobMount struct {
	fs      *fusefs.FS
	mount   *fusefs.Mount
	volume  *volume.Volume
	tracker *activity.Tracker
	finish  func() // saves the profile and ends the session

	finalizing sync.Once
	final      activity.Report // set by finalizing
	flushed    chan struct{}
	failure    error // valid once flushed is closed
}

// run serves l until ctx is canceled, and then finalizes the mount.
func (m *jobMount) run(ctx context.Context, l net.Listener) {
	go m.acceptQueries(l)

	for backoff.Sleep(ctx, trimInterval) {
		m.tracker.Trim(func() (lost []string, err error) {
			if err := m.volume.DrainMetadata(ctx); err != nil {
				return nil, err
			}
			files, _ := m.volume.Losses.List()
			for _, file := range files {
				lost = append(lost, file.Path)
			}
			return lost, nil
		})
	}
	m.tracker.Finalize()
}

// acceptQueries serves connections until l is closed.
func (m *jobMount) acceptQueries(l net.Listener) {
	for {
		conn, err := l.Accept()
		switch {
		case err == nil:
			go m.answer(conn)
		case errors.Is(err, net.ErrClosed):
			return
		default:
			time.Sleep(acceptRetryDelay)
		}
	}
}

func (m *jobMount) answer(conn net.Conn) {
	defer conn.Close()
	var finalize bool
	if gob.NewDecoder(conn).Decode(&finalize) != nil {
		return
	}
	s := Status{Report: m.tracker.Report()}
	if finalize {
		s = m.finalize()
	}
	s.Lost, s.LostMore = m.volume.Losses.List() // after the finalization, so that the list is final if s is Flushed
	s.PageReports = m.volume.CountPageReports()
	s.SourceErrors = m.fs.ListSourceErrors()
	s.Disconnected = m.mount.IsDisconnected()
	_ = gob.NewEncoder(conn).Encode(s) // the agent asks again
}

func (m *jobMount) finalize() Status {
	// Changes are refused first, so that the drain covers every one that an application has seen succeed. The drain
	// can take as long as an outage, so it runs in the background, and all queries share it.
	m.finalizing.Do(func() {
		m.final = m.tracker.Finalize()
		go func() {
			defer close(m.flushed)
			m.fs.EndMappings(context.Background())
			m.failure = m.volume.Drain(context.Background())

			// The session ends even after a loss. If it kept its delegations and this host then died, all that they
			// cover would count as possibly lost, although nothing is left to commit.
			m.finish()
		}()
	})

	s := Status{Report: m.final}
	select {
	case <-m.flushed:
		s.Flushed = true
		if m.failure != nil {
			s.Failure = m.failure.Error()
		}
	case <-time.After(finalizeWait):
	}
	return s
}
