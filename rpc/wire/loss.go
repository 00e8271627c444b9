package wire

import (
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Methods that query and update the record of lost data. They run on the metadata leader.
var (
	FindLoss  = Method[FindLossRequest, FindLossReply]{ID: 0x0420, Name: "cluster.find_loss", Idempotent: true}
	ClearLoss = Method[command.ClearLoss, Empty]{ID: 0x0421, Name: "cluster.clear_loss", Idempotent: true}
	// RecordLoss is sent by a node that has joined but serves no chunks yet.
	RecordLoss = Method[command.RecordLoss, JoinReply]{ID: 0x0428, Name: "cluster.record_loss", Idempotent: true}
)

// PushChunk copies a replica to another target, regardless of chains, for a metadata restore.
var PushChunk = Method[PushChunkRequest, Empty]{ID: 0x0320, Name: "chunk.push", Idempotent: true}

// FindLossRequest asks for the first lost byte in the range [Off, End) of a file.
type FindLossRequest struct {
	Ino      posix.Ino
	Off, End int64
}

// Code implements [codec.Message].
func (m *FindLossRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Ino)
	codec.Int(c, &m.Off)
	codec.Int(c, &m.End)
}

// FindLossReply holds the file offset of the first lost byte, if Found is set.
type FindLossReply struct {
	Off   int64
	Found bool
}

// Code implements [codec.Message].
func (m *FindLossReply) Code(c *codec.Coder) {
	codec.Int(c, &m.Off)
	c.Bool(&m.Found)
}

// PushChunkRequest asks Target to copy its replica of Chunk to target To.
type PushChunkRequest struct {
	Target, To placement.TargetID
	Epoch      placement.Epoch
	Chunk      chunkmeta.ID
}

// Code implements [codec.Message].
func (m *PushChunkRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Target)
	codec.Uint(c, &m.To)
	codec.Uint(c, &m.Epoch)
	m.Chunk.Code(c)
}
