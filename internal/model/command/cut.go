package command

import (
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Cut records the present state of some trees as a cut, whose ID it returns in Result.Version. It fails if a client
// may have uncommitted changes there. It ends the previous cut of the same watch. The new one holds the
// data of all files until it is narrowed, and ends with its session. See docs/decisions/0047-cuts.md.
type Cut struct {
	Session uint64
	Watch   uint64 // chosen by the client
	Roots   []At
	Force   bool // ignore the conflicts
}

// NarrowCut lists files whose data a cut still needs. It has no effect on a cut that has been narrowed.
type NarrowCut struct {
	ID   uint64
	Inos []posix.Ino
	Last bool // the list is complete, and the cut stops holding all other files
}

// ReleaseCut makes a narrowed cut stop holding some files.
type ReleaseCut struct {
	ID   uint64
	Inos []posix.Ino
}

// BreakCut gives up all data of a cut. The record stays, so that its owner can learn the reason.
type BreakCut struct {
	ID     uint64
	Reason string
}

// EndCut deletes a cut, if it exists.
type EndCut struct{ ID uint64 }

// Doubt says that a session's delegation of an inode was revoked at a version. The session may still have changes
// that it had acknowledged under it.
type Doubt struct {
	Ino     posix.Ino
	Session uint64
	Version uint64
}

// UpdateDoubts changes what is recorded of revoked delegations.
type UpdateDoubts struct {
	Settled []Doubt // their sessions have flushed since
	Track   bool    // from now on, what a session discards, or holds when it expires, is recorded as suspect
	Accept  bool    // delete those records

	Abandoned []uint64 // with Accept: also delete the doubts of these sessions, which have not expired
}

// Code implements [codec.Message].
func (m *Cut) Code(c *codec.Coder) {
	codec.Uint(c, &m.Session)
	codec.Uint(c, &m.Watch)
	codec.Messages(c, &m.Roots)
	c.Bool(&m.Force)
}

// Code implements [codec.Message].
func (m *NarrowCut) Code(c *codec.Coder) {
	codec.Uint(c, &m.ID)
	codec.Slice(c, &m.Inos, codec.Uint)
	c.Bool(&m.Last)
}

// Code implements [codec.Message].
func (m *ReleaseCut) Code(c *codec.Coder) {
	codec.Uint(c, &m.ID)
	codec.Slice(c, &m.Inos, codec.Uint)
}

// Code implements [codec.Message].
func (m *BreakCut) Code(c *codec.Coder) {
	codec.Uint(c, &m.ID)
	c.String(&m.Reason)
}

// Code implements [codec.Message].
func (m *EndCut) Code(c *codec.Coder) { codec.Uint(c, &m.ID) }

// Code implements [codec.Message].
func (d *Doubt) Code(c *codec.Coder) {
	codec.Uint(c, &d.Ino)
	codec.Uint(c, &d.Session)
	codec.Uint(c, &d.Version)
}

// Code implements [codec.Message].
func (m *UpdateDoubts) Code(c *codec.Coder) {
	codec.Messages(c, &m.Settled)
	c.Bits(&m.Track, &m.Accept)
	codec.Slice(c, &m.Abandoned, codec.Uint)
}
