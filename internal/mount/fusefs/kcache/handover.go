package kcache

import (
	"bytes"
	"time"

	"github.com/benchfs/benchfs/internal/base/codec"
)

// State is what a successor needs to continue a connection, besides its inodes.
type State struct {
	now         instant
	dentriesFor time.Duration // for which the kernel may still cache dentries
	twinSeed    uint64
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
	c.origin, c.twinSeed, d.inherited = time.Now().Add(-s.now), s.twinSeed, s.now+s.dentriesFor
}

// Adopt makes a decoded inode usable. The caller must add its open files.
func (c *Conn) Adopt(n *Inode) {
	if n.conn = c; n.twins != nil {
		c.twinBytes.Add(n.twins.bytes)
	}
}

// Code implements [codec.Message].
func (s *State) Code(c *codec.Coder) {
	codec.Int(c, &s.now)
	codec.Int(c, &s.dentriesFor)
	codec.Uint(c, &s.twinSeed)
}

// Code implements [codec.Message]. No request for the inode may be in flight.
func (n *Inode) Code(c *codec.Coder) {
	n.mu.Lock()
	defer n.mu.Unlock()
	codec.Uint(c, &n.node)
	n.attrs.last.Code(c)
	codec.Int(c, &n.attrs.lentUntil)
	c.Bool(&n.attrs.ownerUncertain)
	n.pages.code(c)
	codec.Pointer(c, &n.twins, codeTwins)
}

func (p *pageState) code(c *codec.Coder) {
	c.Bits(&p.inUse, &p.unconfirmed, &p.doubted, &p.padded)
	for _, version := range []*uint64{&p.dataVersion, &p.lockVersion, &p.contents.version} {
		codec.Uint(c, version)
	}
	for _, size := range []*int64{&p.size, &p.minSize, &p.padFrom, &p.clipAt, &p.contents.size} {
		codec.Int(c, size)
	}
	codec.Int(c, &p.contents.mtime)
	codec.Int(c, &p.contents.ctime)
	codec.Int(c, &p.settledAt)
	codec.Int(c, &p.disturbedAt)
	for i := range p.threads {
		codec.Uint(c, &p.threads[i].tid)
		codec.Int(c, &p.threads[i].at)
	}
}

func codeTwins(c *codec.Coder, t *twinSet) {
	codec.Int(c, &t.bytes)
	codec.Map(c, &t.copies, func(c *codec.Coder, page *[]byte) {
		if c.Blob(page); c.Decoding() {
			*page = bytes.Clone(*page) // do not retain the whole message
		}
	})
	codec.Map(c, &t.sums, func(c *codec.Coder, group **[sumsPerGroup]uint64) {
		codec.Pointer(c, group, func(c *codec.Coder, sums *[sumsPerGroup]uint64) {
			for i := range sums {
				codec.Uint(c, &sums[i])
			}
		})
	})
}
