package wire

import (
	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
)

// Methods that a node answers for its own target. Bulk data travels as the frame's body.
var (
	ReadChunk   = Method[ReadChunkRequest, ReadChunkReply]{ID: 0x0301, Name: "chunk.read", Idempotent: true}
	WriteChunk  = Method[WriteChunkRequest, ChangeReply]{ID: 0x0302, Name: "chunk.write", Idempotent: true}
	PunchChunk  = Method[PunchChunkRequest, ChangeReply]{ID: 0x0303, Name: "chunk.punch", Idempotent: true}
	SyncChunks  = Method[SyncChunksRequest, SyncChunksReply]{ID: 0x0304, Name: "chunk.sync", Idempotent: true}
	ChunkMap    = Method[ChunkRange, ChunkMapReply]{ID: 0x0305, Name: "chunk.map", Idempotent: true}
	FileExtent  = Method[FileExtentRequest, FileExtentReply]{ID: 0x0306, Name: "chunk.extent", Idempotent: true}
	TrimFile    = Method[TrimFileRequest, Empty]{ID: 0x0307, Name: "chunk.trim", Idempotent: true}
	RemoveFiles = Method[RemoveFilesRequest, Empty]{ID: 0x0308, Name: "chunk.remove", Idempotent: true}
	Replicate   = Method[ReplicateRequest, ReplicateReply]{ID: 0x0309, Name: "chunk.replicate"}
	ListChunks  = Method[ListChunksRequest, ListChunksReply]{ID: 0x030b, Name: "chunk.list", Idempotent: true}
	CopyChunk   = Method[CopyChunkRequest, ChangeReply]{ID: 0x030c, Name: "chunk.copy", Idempotent: true}
	Scrub       = Method[ScrubRequest, ScrubReply]{ID: 0x030d, Name: "chunk.scrub", Idempotent: true}
	Committed   = Method[CommittedRequest, Empty]{ID: 0x030a, Name: "chunk.committed", Idempotent: true}
	LocateChunk = Method[ChunkRange, LocateChunkReply]{ID: 0x030f, Name: "chunk.locate", Idempotent: true}
	AgreeChunk  = Method[AgreeRequest, Empty]{ID: 0x030e, Name: "chunk.agree", Idempotent: true}
)

// Place addresses a chunk on a target under a version of the cluster map.
type Place struct {
	Target placement.TargetID
	Epoch  placement.Epoch // the sender's; a node that knows a newer chain refuses with Redirect
	Chunk  chunkstore.ID
	Layout placement.Layout
}

// Code implements [codec.Message].
func (m *Place) Code(c *codec.Coder) {
	codec.Uint(c, &m.Target)
	codec.Uint(c, &m.Epoch)
	m.Chunk.Code(c)
	m.Layout.Code(c)
}

// ReadChunkRequest asks for Len bytes from Off. The reply's body has what the chunk holds there, holes as zeros; it is
// shorter when the chunk ends before.
type ReadChunkRequest struct {
	Place
	Off int64
	Len int
}

// Code implements [codec.Message].
func (m *ReadChunkRequest) Code(c *codec.Coder) {
	m.Place.Code(c)
	codec.Int(c, &m.Off)
	codec.Int(c, &m.Len)
}

// ReadChunkReply precedes the data.
type ReadChunkReply struct{ Version uint64 }

// Code implements [codec.Message].
func (m *ReadChunkReply) Code(c *codec.Coder) { codec.Uint(c, &m.Version) }

// ChunkRange is a part of a chunk, of which a client asks where it lies on the disk, or which ranges were written (SEEK_DATA, SEEK_HOLE,
// FIEMAP).
type ChunkRange struct {
	Place
	Off, Len int64
}

// Code implements [codec.Message].
func (m *ChunkRange) Code(c *codec.Coder) {
	m.Place.Code(c)
	codec.Int(c, &m.Off)
	codec.Int(c, &m.Len)
}

// LocateChunkReply is true for as long as the node's board shows the same key, epoch and count.
type LocateChunkReply struct {
	Key, MapEpoch, Count uint64
	Location             chunkstore.Location
	Again                bool // somebody has asked for the same not long ago, so that it is worth keeping in memory
}

// Code implements [codec.Message].
func (m *LocateChunkReply) Code(c *codec.Coder) {
	codec.Uint(c, &m.Key)
	codec.Uint(c, &m.MapEpoch)
	codec.Uint(c, &m.Count)
	m.Location.Code(c)
	c.Bool(&m.Again)
}

// ChangeReply answers a client's change of a chunk.
type ChangeReply struct {
	// Newer is 0 when the change was carried out, now or earlier. Otherwise it was not carried out now, and nobody knows whether
	// it was earlier: only numbers greater than Newer are certain to be new.
	Newer uint64
}

// Code implements [codec.Message].
func (m *ChangeReply) Code(c *codec.Coder) { codec.Uint(c, &m.Newer) }

// WriteChunkRequest stores the frame's body at Off.
type WriteChunkRequest struct {
	Place
	By  chunkstore.Ticket
	Off int64
}

// Code implements [codec.Message].
func (m *WriteChunkRequest) Code(c *codec.Coder) {
	m.Place.Code(c)
	m.By.Code(c)
	codec.Int(c, &m.Off)
}

// PunchChunkRequest makes Len bytes from Off read as zeros.
type PunchChunkRequest struct {
	Place
	By       chunkstore.Ticket
	Off, Len int64
}

// Code implements [codec.Message].
func (m *PunchChunkRequest) Code(c *codec.Coder) {
	m.Place.Code(c)
	m.By.Code(c)
	codec.Int(c, &m.Off)
	codec.Int(c, &m.Len)
}

// CopyChunkRequest makes the node copy Len bytes from Off of its chunk to ToOff of another, whose chain's head is To's target.
type CopyChunkRequest struct {
	Place
	Off   int64
	Len   int
	To    Place
	ToOff int64
	By    chunkstore.Ticket // the number after its own is the request's too
}

// Code implements [codec.Message].
func (m *CopyChunkRequest) Code(c *codec.Coder) {
	m.Place.Code(c)
	codec.Int(c, &m.Off)
	codec.Int(c, &m.Len)
	m.To.Code(c)
	codec.Int(c, &m.ToOff)
	m.By.Code(c)
}

// SyncChunksRequest makes everything the target has acknowledged survive a loss of power.
type SyncChunksRequest struct{ Target placement.TargetID }

// Code implements [codec.Message].
func (m *SyncChunksRequest) Code(c *codec.Coder) { codec.Uint(c, &m.Target) }

// SyncChunksReply tells the newest epoch that the node knows: under that map it can be seen who has been started anew.
type SyncChunksReply struct{ Epoch placement.Epoch }

// Code implements [codec.Message].
func (m *SyncChunksReply) Code(c *codec.Coder) { codec.Uint(c, &m.Epoch) }

// ChunkMapReply has the ranges in order.
type ChunkMapReply struct{ Extents []chunkstore.Extent }

// Code implements [codec.Message].
func (m *ChunkMapReply) Code(c *codec.Coder) { codec.Messages(c, &m.Extents) }

// FileExtentRequest asks what a target holds of a file.
type FileExtentRequest struct {
	Target placement.TargetID
	Ino    posix.Ino
	Ignore placement.GroupSet // whose chunks there may be old ones
}

// Code implements [codec.Message].
func (m *FileExtentRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Target)
	codec.Uint(c, &m.Ino)
	for i := range m.Ignore {
		codec.Uint(c, &m.Ignore[i])
	}
}

// FileExtentReply describes the file's chunks on the target; all zero when it has none.
type FileExtentReply struct {
	Last   chunkstore.Info // the chunk with the highest index
	Bytes  int64           // allocated by all chunks
	Mtime  posix.Time      // of the newest change
	Chunks int64
}

// Code implements [codec.Message].
func (m *FileExtentReply) Code(c *codec.Coder) {
	m.Last.Code(c)
	codec.Int(c, &m.Bytes)
	codec.Int(c, &m.Mtime)
	codec.Int(c, &m.Chunks)
}

// TrimFileRequest removes a file's data beyond Size. Only the metadata leader sends it.
type TrimFileRequest struct {
	Target placement.TargetID
	Epoch  placement.Epoch // of the map that says which targets head chains
	Ino    posix.Ino
	Size   int64
	Layout placement.Layout
}

// Code implements [codec.Message].
func (m *TrimFileRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Target)
	codec.Uint(c, &m.Epoch)
	codec.Uint(c, &m.Ino)
	codec.Int(c, &m.Size)
	m.Layout.Code(c)
}

// RemoveFilesRequest deletes all chunks of deleted files. Only the metadata leader sends it.
type RemoveFilesRequest struct {
	Target placement.TargetID
	Inos   []posix.Ino
}

// Code implements [codec.Message].
func (m *RemoveFilesRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Target)
	codec.Slice(c, &m.Inos, codec.Uint[posix.Ino])
}

// Change is what a chain does to a chunk.
type Change uint8

// The changes.
const (
	ChangeWrite    Change = iota // the body at Off
	ChangePunch                  // Len bytes from Off read as zeros
	ChangeTruncate               // to Len bytes
	ChangeRemove
)

// ReplicateRequest goes from each member of a chain to the next. The receiver applies the change when it holds version
// Prev, and passes it on in any case.
type ReplicateRequest struct {
	Place            // Epoch = the chain's
	chunkstore.Stamp // of the change
	Change           Change
	Prev             uint64
	Off, Len         int64
	Alone            bool // do not pass it on: the head repairs one member
}

// Code implements [codec.Message].
func (m *ReplicateRequest) Code(c *codec.Coder) {
	m.Place.Code(c)
	codec.Uint(c, &m.Change)
	codec.Uint(c, &m.Prev)
	m.Stamp.Code(c)
	codec.Int(c, &m.Off)
	codec.Int(c, &m.Len)
	c.Bool(&m.Alone)
	if m.Change > ChangeRemove {
		c.Fail("change %d", m.Change)
	}
}

// ReplicateReply names the members that hold another version than Prev and so did not apply the change. The head gives them the
// whole chunk.
type ReplicateReply struct{ Behind []placement.TargetID }

// Code implements [codec.Message].
func (m *ReplicateReply) Code(c *codec.Coder) { codec.Slice(c, &m.Behind, codec.Uint) }

// CommittedRequest tells a member that all others hold these versions too, so that it may show them to readers.
type CommittedRequest struct {
	Target placement.TargetID
	Chunks []chunkstore.ID
	Upto   []uint64 // versions, as many as Chunks
}

// Code implements [codec.Message].
func (m *CommittedRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Target)
	codec.Messages(c, &m.Chunks)
	codec.Slice(c, &m.Upto, codec.Uint)
	if len(m.Chunks) != len(m.Upto) {
		c.Fail("%d chunks, %d versions", len(m.Chunks), len(m.Upto))
	}
}

// AgreeRequest asks the head of a chunk's chain to make all members hold its copy. A member sends it that was not told whether they do.
type AgreeRequest struct{ Place }

// ListChunksRequest asks for a target's chunks behind After, in order.
type ListChunksRequest struct {
	Target placement.TargetID
	After  chunkstore.ID
	Limit  int // the node may return fewer
	// Epoch is that of a cluster map which the node must have first, if not 0. With an older one it may yet remove what it lists.
	Epoch placement.Epoch
}

// Code implements [codec.Message].
func (m *ListChunksRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Target)
	m.After.Code(c)
	codec.Int(c, &m.Limit)
	codec.Uint(c, &m.Epoch)
}

// ListChunksReply is a page of a target's chunks; an empty one is the end.
type ListChunksReply struct{ Chunks []chunkstore.Info }

// Code implements [codec.Message].
func (m *ListChunksReply) Code(c *codec.Coder) { codec.Messages(c, &m.Chunks) }

// ScrubRequest asks a node how far it is with checking its chunks. Run, if it is not 0, is a number that the caller has drawn:
// the answer is about a whole pass that began after the node first heard of it, and such a pass begins if need be.
type ScrubRequest struct{ Run uint64 }

// Code implements [codec.Message].
func (m *ScrubRequest) Code(c *codec.Coder) { codec.Uint(c, &m.Run) }

// ScrubReply describes a pass.
type ScrubReply struct {
	Running      bool // or yet to begin
	Chunks, Done int64
	Damaged      int64  // chunks that failed their checksums
	Healing      int64  // chunks that are being replaced now from others' copies
	Hopeless     int64  // damaged chunks of which nobody else has a copy
	Error        string // why the pass did not come to its end
}

// Code implements [codec.Message].
func (m *ScrubReply) Code(c *codec.Coder) {
	c.Bool(&m.Running)
	codec.Int(c, &m.Chunks)
	codec.Int(c, &m.Done)
	codec.Int(c, &m.Damaged)
	codec.Int(c, &m.Healing)
	codec.Int(c, &m.Hopeless)
	c.String(&m.Error)
}
