package shortcircuit

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

const (
	route     = "unix"
	wantBytes = 8
	giveTime  = 5 * time.Second // for one answer
)

// want is a file of a target.
type want struct {
	target, file uint32
	direct       bool // past the page cache, which the client sees to
}

// wantBoard asks for the board instead.
var wantBoard = want{target: ^uint32(0), file: ^uint32(0)}

// address returns where a node with the given instance listens: a name that only processes of the same machine and network namespace
// can reach, and that goes with the node.
func address(instance uint64) *net.UnixAddr {
	return &net.UnixAddr{Name: fmt.Sprintf("@benchfs-%016x", instance), Net: "unix"}
}

// Serve gives the board and data files to clients that run as the node's user or as root, who could read them anyway. It returns when ctx
// ends. open returns a file that Serve closes. Connections and the files given are counted in set, as the route unix.
func Serve(ctx context.Context, instance uint64, b *Board, set *zones.Set, open func(t placement.TargetID, file uint32) (*os.File, error)) error {
	l, err := net.ListenUnix("unix", address(instance))
	if err != nil {
		return fmt.Errorf("listen for clients on this machine: %w", err)
	}
	var clients sync.WaitGroup
	defer clients.Wait()
	defer context.AfterFunc(ctx, func() { _ = l.Close() })()
	for {
		c, err := l.AcceptUnix()
		if ctx.Err() != nil {
			return nil
		}
		if err != nil { // as with too many open files
			select {
			case <-ctx.Done():
			case <-time.After(time.Second):
			}
			continue
		}
		clients.Go(func() {
			defer context.AfterFunc(ctx, func() { _ = c.Close() })()
			defer func() { _ = c.Close() }()
			if !trusted(c) {
				set.Refuse(route, "local", "another user")
				return
			}
			counted := set.Connect(route, "local", "")
			defer counted.Close("")
			give(c, b, open, func(r zones.Request) { counted.Done(set.Zone(zones.Servers, route), r) })
		})
	}
}

// trusted reports whether the other end may read the node's files.
func trusted(c *net.UnixConn) bool {
	raw, err := c.SyscallConn()
	if err != nil {
		return false
	}
	var peer *unix.Ucred
	if e := raw.Control(func(fd uintptr) { peer, err = unix.GetsockoptUcred(int(fd), unix.SOL_SOCKET, unix.SO_PEERCRED) }); e != nil || err != nil {
		return false
	}
	return peer.Uid == 0 || int(peer.Uid) == os.Geteuid()
}

// give answers with one file after the other until the client has gone.
func give(c *net.UnixConn, b *Board, open func(placement.TargetID, uint32) (*os.File, error), done func(zones.Request)) {
	var buf [wantBytes]byte
	for {
		if _, err := io.ReadFull(c, buf[:]); err != nil {
			return
		}
		w := want{target: binary.LittleEndian.Uint32(buf[:]), file: binary.LittleEndian.Uint32(buf[4:])}
		begun := time.Now()
		f, err := b.file, error(nil)
		if w != wantBoard {
			if f, err = open(placement.TargetID(w.target), w.file); err != nil {
				done(zones.Request{In: wantBytes, Class: zones.Client, Elapsed: time.Since(begun)})
				return
			}
		}
		_ = c.SetWriteDeadline(time.Now().Add(giveTime))
		_, _, err = c.WriteMsgUnix([]byte{0}, unix.UnixRights(int(f.Fd())), nil)
		done(zones.Request{In: wantBytes, Out: 1, Elapsed: time.Since(begun)})
		if f != b.file {
			_ = f.Close()
		}
		if err != nil {
			return
		}
	}
}
