package wire

import (
	"time"

	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
)

// Methods by which the metadata leader has mounts forget what they were told.
var (
	// Recalls returns what a session has to forget, as soon as there is something, or nothing after some seconds.
	Recalls = Method[RecallsRequest, RecallsReply]{ID: 0x0108, Name: "meta.recalls", Idempotent: true}
	// Recalled tells that the session has forgotten it.
	Recalled = Method[RecalledRequest, Empty]{ID: 0x0109, Name: "meta.recalled", Idempotent: true}
)

// Recall names something that has changed: the attributes of an inode, or a directory's together with a name in it.
type Recall struct {
	ID   uint64
	Ino  posix.Ino
	Name string // "" = attributes alone
	// Claim says that someone else wants to use the directory, which the session has for itself.
	Claim bool
}

// ClaimTime is for how long after it has asked for recalls, and got an answer, a session may rely on its claims.
const ClaimTime = 3 * time.Second

// Code implements [codec.Message].
func (m *Recall) Code(c *codec.Coder) {
	codec.Uint(c, &m.ID)
	codec.Uint(c, &m.Ino)
	c.String(&m.Name)
	c.Bool(&m.Claim)
}

// RecallsRequest asks for the recalls that have a greater ID than After.
type RecallsRequest struct{ Session, After uint64 }

// Code implements [codec.Message].
func (m *RecallsRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Session)
	codec.Uint(c, &m.After)
}

// RecallsReply has recalls in ascending order of their IDs.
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
