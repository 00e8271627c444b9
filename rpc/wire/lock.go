package wire

import (
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/metadata/command"
)

// Methods that ask the metadata leader about locks.
var (
	// FindLock tells who keeps a lock from being taken.
	FindLock = Method[LockRequest, LockReply]{ID: 0x0106, Name: "meta.findlock", Idempotent: true}
	// AwaitLock returns when it makes sense to try to take a lock, or after some seconds.
	AwaitLock = Method[LockRequest, Empty]{ID: 0x0107, Name: "meta.awaitlock", Idempotent: true}
)

// LockRequest describes a lock that a session wants.
type LockRequest struct {
	Session uint64
	Lock    command.Lock
}

// Code implements [codec.Message].
func (m *LockRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Session)
	m.Lock.Code(c)
}

// LockReply has a lock that is in the way; its Type is command.Unlock when there is none.
type LockReply struct {
	Session uint64
	Lock    command.Lock
}

// Code implements [codec.Message].
func (m *LockReply) Code(c *codec.Coder) {
	codec.Uint(c, &m.Session)
	m.Lock.Code(c)
}
