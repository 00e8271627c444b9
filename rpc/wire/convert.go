package wire

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Methods that change the replication factor of existing files.
var (
	// Convert starts or polls a conversion on the metadata leader.
	Convert = Method[ConvertRequest, ConvertReply]{ID: 0x0122, Name: "meta.convert", Idempotent: true}
	// Replicas returns a file's current replication factor.
	Replicas = Method[ReplicasRequest, ReplicasReply]{ID: 0x0123, Name: "meta.replicas", Idempotent: true}
	// AwaitEpoch returns once a target has a cluster map and has finished applying the copies of older ones.
	AwaitEpoch = Method[AwaitEpochRequest, Empty]{ID: 0x0321, Name: "chunk.await_epoch", Idempotent: true}
)

// ErrLayoutChanged rejects a chunk request whose replication factor is not the file's, as far as the
// target knows. The client asks the leader with [Replicas] and retries.
var ErrLayoutChanged = &Status{
	Class: Redirect, Errno: syscall.EREMCHG, Text: "the file's replication factor has changed",
}

// MaxConvertFiles limits the files of a [ConvertRequest].
const MaxConvertFiles = 1024

// ConvertRequest changes the replication factor of files. A repetition with the same Run polls it.
type ConvertRequest struct {
	Run      uint64
	Cred     posix.Cred
	Replicas uint8
	Inos     []posix.Ino
}

// Code implements [codec.Message].
func (m *ConvertRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Run)
	m.Cred.Code(c)
	codec.Uint(c, &m.Replicas)
	codec.Slice(c, &m.Inos, codec.Uint)
}

// ConvertReply is the progress or result of a conversion.
type ConvertReply struct {
	Running bool
	Bytes   int64    // of one replica, processed so far
	Results []Status // parallel to Inos, unless Running is set
}

// Code implements [codec.Message].
func (m *ConvertReply) Code(c *codec.Coder) {
	c.Bool(&m.Running)
	codec.Int(c, &m.Bytes)
	codec.Messages(c, &m.Results)
}

// ReplicasRequest names a file.
type ReplicasRequest struct{ Ino posix.Ino }

// Code implements [codec.Message].
func (m *ReplicasRequest) Code(c *codec.Coder) { codec.Uint(c, &m.Ino) }

// ReplicasReply holds a replication factor, or 0 if there is no such regular file.
type ReplicasReply struct{ Replicas uint8 }

// Code implements [codec.Message].
func (m *ReplicasReply) Code(c *codec.Coder) {
	codec.Uint(c, &m.Replicas)
	if m.Replicas > placement.MaxReplicas {
		c.Fail("invalid replication factor %d", m.Replicas)
	}
}

// AwaitEpochRequest names a target and a version of the cluster map.
type AwaitEpochRequest struct {
	Target placement.TargetID
	Epoch  placement.Epoch
}

// Code implements [codec.Message].
func (m *AwaitEpochRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Target)
	codec.Uint(c, &m.Epoch)
}
