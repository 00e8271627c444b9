package fusefs

import (
	"context"
	"encoding/gob"
	"errors"
	"fmt"
	"net"
	"os"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/mount/fusefs/kcache"
	"github.com/benchfs/benchfs/internal/volume"
)

// A hand-over passes a live mount to another process; see docs/decisions/0035-hand-over-a-mount.md. The
// two take turns to send one value in the encoding of package gob. A response is empty, or the text of an error.
//
//	predecessor                    successor
//	handOverVersion                responds once it is connected to the cluster
//	pauses, sends its mountState   responds once nothing is left that could fail
//	true, and stops                starts to serve

// handOverVersion changes with the meaning of mountState, unless a new field may be zero, and with the capabilities
// that the mount negotiates with the kernel. A release must accept the version of the previous one.
const handOverVersion = 4

const (
	startTimeout   = time.Minute      // for the successor's first response
	restoreTimeout = 10 * time.Second // for its second
	freezeTimeout  = 30 * time.Second // for all attempts to pause
	// Limits on one such attempt, during which applications wait.
	minPatience, maxPatience = 250 * time.Millisecond, 4 * time.Second
)

var failRestored = failpoint.New("mount.take-over.restored")

// controlXattr is a virtual attribute of the root directory, like drainXattr. It holds Config.Control.
const controlXattr = "system.benchfs.control"

// FindControl returns [Config.Control] of the mount on dir, which another process serves.
func FindControl(dir string) (string, error) {
	for name := make([]byte, 256); ; {
		if n, err := unix.Getxattr(dir, controlXattr, name); err != unix.EINTR {
			return string(name[:max(n, 0)]), err
		}
	}
}

// Device returns the mount's /dev/fuse descriptor, for a successor to inherit.
func (m *Mount) Device() *os.File { return m.server.File }

// HandOver passes the mount to the process that calls [FS.TakeOver] on the other end of conn. If it
// fails, this process still serves the mount. Otherwise neither m nor its volume may be used or closed.
func (m *Mount) HandOver(ctx context.Context, conn net.Conn) error {
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	if err := ask(conn, handOverVersion, startTimeout); err != nil {
		return err
	}
	state, resume, err := m.freezePatiently(ctx)
	if err != nil {
		return err
	}
	// Nobody renews a frozen session, so whichever process continues needs the rest of its lease for that.
	if err = ask(conn, state, min(restoreTimeout, m.fs.cfg.Volume.RemainingLease()/2)); err == nil {
		err = gob.NewEncoder(conn).Encode(true)
	}
	if err != nil {
		resume()
		return err
	}
	m.fs.cfg.Volume.Abandon()
	m.fs.OnUnmount()
	m.server.Close() // if the successor crashes, no descriptor may keep the requests waiting
	return nil
}

// freezePatiently repeats freeze. Between attempts, the mount serves for as long as it was paused.
func (m *Mount) freezePatiently(ctx context.Context) (state *mountState, resume func(), err error) {
	end := time.Now().Add(freezeTimeout)
	for patience := minPatience; ; {
		start := time.Now()
		attempt, cancel := context.WithTimeout(ctx, patience)
		state, resume, err = m.freeze(attempt)
		if attempt.Err() != nil {
			patience = min(2*patience, maxPatience)
		}
		cancel()
		switch {
		case err == nil || errors.Is(err, volume.ErrUnreported):
			return state, resume, err
		case ctx.Err() != nil || time.Now().After(end):
			return nil, nil, fmt.Errorf("the mount did not become idle; check 'benchfs cluster status' and retry: %w",
				err)
		}
		time.Sleep(time.Since(start))
	}
}

// freeze stops all activity and returns the state.
func (m *Mount) freeze(ctx context.Context) (state *mountState, resume func(), err error) {
	f := m.fs
	paused, err := m.server.Pause(ctx)
	if err != nil {
		return nil, nil, fmt.Errorf("wait for requests: %w", err)
	}
	frozen, thaw, err := f.cfg.Volume.Freeze(ctx, f.handles.list())
	if err != nil {
		m.server.Resume()
		return nil, nil, err
	}
	return f.saveState(paused, frozen), func() {
		thaw()
		m.server.Resume()
	}, nil
}

// TakeOver is like [FS.Mount], but continues the mount of the process that calls [Mount.HandOver] on the
// other end of conn. It takes ownership of device. The caller should pass an error to [RefuseHandOver].
func (f *FS) TakeOver(ctx context.Context, conn net.Conn, device *os.File, o Options) (*Mount, error) {
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	f.configure(&o)
	var version int
	if err := gob.NewDecoder(conn).Decode(&version); err != nil {
		return nil, err
	}
	if version != handOverVersion {
		return nil, fmt.Errorf("the mount's state has format %d, and this build supports %d; unmount and mount again",
			version, handOverVersion)
	}
	if err := f.primeStatFS(ctx); err != nil {
		return nil, err
	}
	var state mountState
	if err := respond(conn, &state); err != nil {
		return nil, fmt.Errorf("read the mount's state: %w", err)
	}
	startVolume, err := f.restoreState(&state)
	if err != nil {
		return nil, err
	}
	server, err := f.newServer(device, o, state.InitRequest)
	if err != nil {
		return nil, err
	}
	if err := failRestored.Pass(); err != nil {
		return nil, err
	}
	if err := respond(conn, new(bool)); err != nil {
		return nil, err
	}
	startVolume()
	f.cfg.Volume.EnableLeases(f.invalidate, f.cfg.Cache == kcache.Direct)
	server.Start(state.LockRequests)
	return &Mount{fs: f, server: server}, nil
}

// RefuseHandOver tells the predecessor why this process cannot take over.
func RefuseHandOver(conn net.Conn, reason string) { _ = gob.NewEncoder(conn).Encode(reason) }

// ask sends a message to the successor and returns the error in its response.
func ask(conn net.Conn, message any, timeout time.Duration) error {
	_ = conn.SetDeadline(time.Now().Add(timeout))
	_ = gob.NewEncoder(conn).Encode(message) // a successor that has already exited may have left a response
	var response string
	switch err := gob.NewDecoder(conn).Decode(&response); {
	case err != nil:
		return fmt.Errorf("the new process did not respond: %w", err)
	case len(response) > 0:
		return fmt.Errorf("the new process failed: %s", response)
	}
	return nil
}

// respond reports success to the predecessor and decodes its next message.
func respond(conn net.Conn, next any) error {
	if err := gob.NewEncoder(conn).Encode(""); err != nil {
		return err
	}
	return gob.NewDecoder(conn).Decode(next)
}
