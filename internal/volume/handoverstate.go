package volume

import (
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/locks"
	"github.com/benchfs/benchfs/internal/volume/session"
)

// State describes a frozen volume. Its encoding is part of the hand-over format of package fusefs.
type State struct {
	cluster     string
	session     session.State
	lostFlushes int64 // that no call has reported

	writers []writerState
	handles []handleState
	owners  []locks.OwnerState
}

// Code implements [codec.Message].
func (s *State) Code(c *codec.Coder) {
	c.String(&s.cluster)
	s.session.Code(c)
	codec.Int(c, &s.lostFlushes)
	codec.Messages(c, &s.writers)
	codec.Messages(c, &s.handles)
	codec.Messages(c, &s.owners)
}

// writerState is a writer without a delegation.
type writerState struct {
	ino      posix.Ino
	layout   placement.Layout
	replicas uint8
	refs     int
	closes   uint32
}

func (s *writerState) Code(c *codec.Coder) {
	codec.Uint(c, &s.ino)
	s.layout.Code(c)
	codec.Uint(c, &s.replicas)
	codec.Int(c, &s.refs)
	codec.Uint(c, &s.closes)
}

// handleState is a Handle with its binding, its account and its inode.
type handleState struct {
	id               uint64
	attr             posix.Attr
	cred             posix.Cred
	flag             int
	uid              uint32
	top              string
	writer, borrowed bool

	layout                  placement.Layout
	size                    int64
	generation, changes     uint64
	writing, setid, hasCaps bool
	dirtySince              placement.Epoch // 0 if everything is synced
}

func (s *handleState) Code(c *codec.Coder) {
	codec.Uint(c, &s.id)
	s.attr.Code(c)
	s.cred.Code(c)
	codec.Int(c, &s.flag)
	codec.Uint(c, &s.uid)
	c.String(&s.top)
	c.Bits(&s.writer, &s.borrowed, &s.writing, &s.setid, &s.hasCaps)
	s.layout.Code(c)
	codec.Int(c, &s.size)
	codec.Uint(c, &s.generation)
	codec.Uint(c, &s.changes)
	codec.Uint(c, &s.dirtySince)
}
