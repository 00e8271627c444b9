package kcache

import "time"

// State is what a successor needs to continue a connection, besides its inodes.
type State struct {
	Now         instant
	DentriesFor time.Duration // for which the kernel may still cache dentries
	TwinSeed    uint64
}

// Save returns the state of a connection without requests in flight.
func (c *Conn) Save(d *Dentries) State {
	d.mu.Lock()
	defer d.mu.Unlock()
	return State{c.now(), max(d.lastExpiry, d.inherited) - c.now(), c.twinSeed}
}

// Restore initializes a new connection. The time in transit is not deducted, so all expiry times err on the
// late side.
func (c *Conn) Restore(s State, d *Dentries) {
	c.origin = time.Now().Add(-s.Now)
	c.twinSeed = s.TwinSeed
	d.inherited = s.Now + s.DentriesFor
}

// InodeState is an inode as it is handed over. Only the exported fields of its parts are.
type InodeState struct {
	Node  uint64
	Attrs attrState
	Pages pageState
	Twins *twinSet
}

// Save returns the inode's state, which is valid until the next request. None may be in flight.
func (n *Inode) Save() InodeState {
	n.mu.Lock()
	defer n.mu.Unlock()
	return InodeState{n.node, n.attrs, n.pages, n.twins}
}

// RestoreInode returns a saved inode. The caller must add its open files.
func (c *Conn) RestoreInode(s *InodeState) *Inode {
	if s.Twins != nil {
		c.twinBytes.Add(s.Twins.Bytes)
	}
	return &Inode{conn: c, node: s.Node, attrs: s.Attrs, pages: s.Pages, twins: s.Twins}
}
