package wire

import "github.com/benchfs/benchfs/internal/codec"

// Methods that carry all of the metadata to a file and back, in the form of a snapshot. The metadata leader answers them.
var (
	Dump = Method[DumpRequest, DumpReply]{ID: 0x040b, Name: "cluster.dump", Idempotent: true}
	Load = Method[LoadRequest, LoadReply]{ID: 0x040c, Name: "cluster.load", Idempotent: true}
)

// DumpPart is the most data that a part of a dump has, in bytes.
const DumpPart = 1 << 20

// DumpRequest asks for the part of a dump that begins at byte Off. The first one, with Dump 0, freezes the metadata.
type DumpRequest struct {
	Dump uint64
	Off  int64
}

// Code implements [codec.Message].
func (m *DumpRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Dump)
	codec.Int(c, &m.Off)
}

// DumpReply comes with the part, which is empty behind the end.
type DumpReply struct{ Dump uint64 }

// Code implements [codec.Message].
func (m *DumpReply) Code(c *codec.Coder) { codec.Uint(c, &m.Dump) }

// LoadRequest brings the part of a dump that begins at byte Off. With the first one Load is 0. The last one has no data, and
// makes the dump the cluster's metadata.
type LoadRequest struct {
	Load  uint64
	Off   int64
	End   bool
	Force bool // also when the cluster has files
}

// Code implements [codec.Message].
func (m *LoadRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Load)
	codec.Int(c, &m.Off)
	c.Bool(&m.End)
	c.Bool(&m.Force)
}

// LoadReply names the load that was begun.
type LoadReply struct{ Load uint64 }

// Code implements [codec.Message].
func (m *LoadReply) Code(c *codec.Coder) { codec.Uint(c, &m.Load) }
