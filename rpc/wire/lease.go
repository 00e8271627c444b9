package wire

import (
	"time"

	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
)

// Methods for recalling leases and directory delegations from mounts.
var (
	// Recalls long-polls for a session's pending recalls. It returns an empty list if none arrives
	// within a few seconds.
	Recalls = Method[RecallsRequest, RecallsReply]{ID: 0x0108, Name: "meta.recalls", Idempotent: true}
	// Recalled acknowledges that the session has invalidated the recalled state.
	Recalled = Method[RecalledRequest, Empty]{ID: 0x0109, Name: "meta.recalled", Idempotent: true}
	// AnnounceSize tells a file's other writers its size after an append.
	AnnounceSize = Method[AnnounceSizeRequest, AnnounceSizeReply]{ID: 0x010a, Name: "meta.announce_size", Idempotent: true}
)

// Recall invalidates an inode's cached attributes and, if Name is set, that dentry of the
// directory.
type Recall struct {
	ID   uint64
	Ino  posix.Ino
	Name string // empty to recall only the attributes
	// Delegation recalls the session's directory delegation because another client needs access.
	Delegation bool
	// Grant, if nonzero, recalls the write delegation with that ID. The session commits a write report
	// before it acknowledges. With ReportOnly it may keep the delegation.
	Grant      uint64
	ReportOnly bool
	Lost       bool // a power failure has already ended the delegation; implies ReportOnly
	// Size, if nonzero, forwards an [AnnounceSizeRequest] instead of recalling anything.
	Size int64
}

// DelegationTTL is how long a session's delegations stay valid, measured from the time it sent its
// last successful [Recalls] request.
const DelegationTTL = 3 * time.Second

// Code implements [codec.Message].
func (m *Recall) Code(c *codec.Coder) {
	codec.Uint(c, &m.ID)
	codec.Uint(c, &m.Ino)
	c.String(&m.Name)
	c.Bits(&m.Delegation, &m.ReportOnly, &m.Lost)
	codec.Uint(c, &m.Grant)
	codec.Int(c, &m.Size)
}

// RecallsRequest polls for recalls with IDs greater than After.
type RecallsRequest struct{ Session, After uint64 }

// Code implements [codec.Message].
func (m *RecallsRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Session)
	codec.Uint(c, &m.After)
}

// RecallsReply lists recalls in ascending ID order.
type RecallsReply struct{ Recalls []Recall }

// Code implements [codec.Message].
func (m *RecallsReply) Code(c *codec.Coder) { codec.Messages(c, &m.Recalls) }

// RecalledRequest acknowledges one recall.
type RecalledRequest struct{ Session, ID uint64 }

// Code implements [codec.Message].
func (m *RecalledRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Session)
	codec.Uint(c, &m.ID)
}

// AnnounceSizeRequest describes the end of a file after an append by Session.
type AnnounceSizeRequest struct {
	Session uint64
	Ino     posix.Ino
	Size    int64 // bytes
}

// Code implements [codec.Message].
func (m *AnnounceSizeRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Session)
	codec.Uint(c, &m.Ino)
	codec.Int(c, &m.Size)
}

// AnnounceSizeReply reports whether the announcement had any recipient.
type AnnounceSizeReply struct{ HasPeers bool }

// Code implements [codec.Message].
func (m *AnnounceSizeReply) Code(c *codec.Coder) { c.Bool(&m.HasPeers) }
