package metadata

import (
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"
)

// streamLayer adds connection tracking and a handshake to a [raft.StreamLayer].
//
// Close closes every accepted or dialed connection and waits for the handlers of accepted ones.
// Raft's transport does neither.
//
// The handshake carries the dialer's cluster ID and the ID of the member it expects. This keeps
// clusters apart, and prevents a node that has taken over a member's address from responding in its
// place. Raft would credit such a vote or acknowledgment to the wrong member.
type streamLayer struct {
	raft.StreamLayer
	self      raft.ServerID
	clusterID func() string // returns "" until the ID is known
	handlers  sync.WaitGroup
	mu        sync.Mutex
	conns     map[*trackedConn]struct{} // nil when closed
}

type trackedConn struct {
	net.Conn
	layer     *streamLayer
	done      func()
	handshake func() error // verifies an accepted connection's handshake, once
}

func newStreamLayer(l raft.StreamLayer, self raft.ServerID, cluster func() string) *streamLayer {
	return &streamLayer{StreamLayer: l, self: self, clusterID: cluster, conns: map[*trackedConn]struct{}{}}
}

// memberAddress returns "id@addr", the address format of streamLayer.Dial. Raft's transport pools
// connections by address and passes nothing else to Dial, so the ID must be part of it.
func memberAddress(id raft.ServerID, addr raft.ServerAddress) raft.ServerAddress {
	return raft.ServerAddress(id) + "@" + addr
}

// trackConn wraps c and tracks it until it is closed.
func (s *streamLayer) trackConn(c net.Conn, accepted bool) (net.Conn, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.conns == nil {
		return nil, errors.Join(net.ErrClosed, c.Close())
	}
	k := &trackedConn{Conn: c, layer: s, done: func() {}, handshake: func() error { return nil }}
	if accepted {
		s.handlers.Add(1)
		k.done = sync.OnceFunc(s.handlers.Done)
		k.handshake = sync.OnceValue(func() error { return s.verifyHandshake(c) })
	}
	s.conns[k] = struct{}{}
	return k, nil
}

// Accept implements [net.Listener].
func (s *streamLayer) Accept() (net.Conn, error) {
	c, err := s.StreamLayer.Accept()
	if err != nil {
		return nil, err
	}
	return s.trackConn(c, true)
}

// Dial implements [raft.StreamLayer]. addr must be in the format of [memberAddress].
func (s *streamLayer) Dial(addr raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	dial := func() (net.Conn, error) { return s.dialMember(addr, timeout) }
	c, err := dial()
	if err != nil {
		return nil, err
	}
	return &renewingConn{Conn: c, redial: dial}, nil
}

// dialMember connects to addr and sends the handshake.
func (s *streamLayer) dialMember(addr raft.ServerAddress, timeout time.Duration) (net.Conn, error) {
	id, host, _ := strings.Cut(string(addr), "@")
	c, err := s.StreamLayer.Dial(raft.ServerAddress(host), timeout)
	if err != nil {
		return nil, err
	}
	var hello []byte
	for _, name := range []string{s.clusterID(), id} {
		hello = append(append(hello, byte(len(name))), name...)
	}
	if _, err := c.Write(hello); err != nil {
		return nil, errors.Join(err, c.Close())
	}
	return s.trackConn(c, false)
}

// verifyHandshake reads the handshake and rejects it if it is for another cluster or member.
func (s *streamLayer) verifyHandshake(c net.Conn) error {
	var hello [2]string
	for i := range hello {
		b := make([]byte, 256)
		if _, err := io.ReadFull(c, b[:1]); err != nil {
			return err
		}
		name := b[1 : 1+int(b[0])]
		if _, err := io.ReadFull(c, name); err != nil {
			return err
		}
		hello[i] = string(name)
	}
	theirs := hello[0]
	wanted := hello[1]

	// The cluster ID is empty until a replica has applied the bootstrap entry, for which it may need this
	// connection.
	if ours := s.clusterID(); ours != "" && theirs != "" && ours != theirs {
		return fmt.Errorf("%s is a member of another cluster, %s", c.RemoteAddr(), theirs)
	}

	// A new node can take over a former member's address. Raft would count its votes and acknowledgments as that
	// member's.
	if wanted != string(s.self) {
		return fmt.Errorf("%s dialed member %s, which is no longer at this address", c.RemoteAddr(), wanted)
	}
	return nil
}

// NetConn returns the wrapped connection, as the method of tls.Conn does.
func (c *trackedConn) NetConn() net.Conn { return c.Conn }

// Read implements [net.Conn].
func (c *trackedConn) Read(p []byte) (int, error) {
	if err := c.handshake(); err != nil {
		return 0, err
	}
	return c.Conn.Read(p)
}

// Close implements [net.Listener].
func (s *streamLayer) Close() error {
	err := s.StreamLayer.Close()
	s.mu.Lock()
	conns := s.conns
	s.conns = nil
	s.mu.Unlock()
	for c := range conns {
		_ = c.Conn.Close()
	}
	s.handlers.Wait()
	return err
}

// Close implements [net.Conn].
func (c *trackedConn) Close() error {
	c.layer.mu.Lock()
	delete(c.layer.conns, c)
	c.layer.mu.Unlock()
	defer c.done()
	return c.Conn.Close()
}
