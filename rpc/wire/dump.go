package wire

import "github.com/benchfs/benchfs/internal/base/codec"

// Metadata backup and restore methods, served by the metadata leader. A dump is in snapshot format.
var (
	Dump = Method[DumpRequest, DumpReply]{ID: 0x040b, Name: "cluster.dump", Idempotent: true, Confidential: true}
	Load = Method[LoadRequest, LoadReply]{ID: 0x040c, Name: "cluster.load", Idempotent: true, Confidential: true}
)

// MaxDumpPart is the maximum number of dump bytes transferred in one call.
const MaxDumpPart = 1 << 20

// DumpRequest reads the part of a dump at byte offset Off. The first request has Dump 0 and takes
// the snapshot.
type DumpRequest struct {
	Dump uint64
	Off  int64
}

// Code implements [codec.Message].
func (m *DumpRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Dump)
	codec.Int(c, &m.Off)
}

// DumpReply holds the dump ID. The body holds the part, and is empty at the end of the dump.
type DumpReply struct{ Dump uint64 }

// Code implements [codec.Message].
func (m *DumpReply) Code(c *codec.Coder) { codec.Uint(c, &m.Dump) }

// LoadRequest uploads the part of a dump at byte offset Off. The first request has Load 0. The last
// has End set and no body, and replaces the cluster's metadata with the dump.
type LoadRequest struct {
	Load  uint64
	Off   int64
	End   bool
	Force bool // restore even if the file system is not empty
}

// Code implements [codec.Message].
func (m *LoadRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Load)
	codec.Int(c, &m.Off)
	c.Bool(&m.End)
	c.Bool(&m.Force)
}

// LoadReply holds the ID to use in subsequent requests.
type LoadReply struct{ Load uint64 }

// Code implements [codec.Message].
func (m *LoadReply) Code(c *codec.Coder) { codec.Uint(c, &m.Load) }
