package wire

import (
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
)

// Fsck has the metadata leader compare the namespace with itself and with the chunks.
var Fsck = Method[FsckRequest, FsckReply]{ID: 0x040d, Name: "cluster.fsck", Idempotent: true}

// FsckRequest asks how far the check is that goes by the number Run, which the caller has drawn. It begins with the first such
// request, and anew when another node leads.
type FsckRequest struct {
	Run    uint64
	Repair bool
}

// Code implements [codec.Message].
func (m *FsckRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Run)
	c.Bool(&m.Repair)
}

// FsckReply describes a check.
type FsckReply struct {
	Running      bool
	Inodes, Done int64
	Chunks       int64 // seen, each copy by itself
	Faults       []FsckFault
	More         int64  // faults beyond those in the list, which were left alone
	Error        string // why the check did not come to its end
}

// Code implements [codec.Message].
func (m *FsckReply) Code(c *codec.Coder) {
	c.Bool(&m.Running)
	codec.Int(c, &m.Inodes)
	codec.Int(c, &m.Done)
	codec.Int(c, &m.Chunks)
	codec.Messages(c, &m.Faults)
	codec.Int(c, &m.More)
	c.String(&m.Error)
}

// FsckFault is something that does not agree with the rest.
type FsckFault struct {
	Kind     string // docs/operations.md lists them
	Ino      posix.Ino
	Path     string // one of the inode's names, "" when it has none
	Text     string
	Repaired bool
}

// Code implements [codec.Message].
func (m *FsckFault) Code(c *codec.Coder) {
	c.String(&m.Kind)
	codec.Uint(c, &m.Ino)
	c.String(&m.Path)
	c.String(&m.Text)
	c.Bool(&m.Repaired)
}
