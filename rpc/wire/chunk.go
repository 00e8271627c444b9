package wire

import (
	"syscall"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Chunk methods, served by the node that hosts the target. File data is carried in the frame body.
var (
	ReadChunk      = Method[ReadChunkRequest, ReadChunkReply]{ID: 0x0301, Name: "chunk.read", Idempotent: true}
	ReadChunks     = Method[ReadChunksRequest, ReadChunksReply]{ID: 0x0312, Name: "chunk.read_many", Idempotent: true}
	WriteChunk     = Method[WriteChunkRequest, MutationReply]{ID: 0x0302, Name: "chunk.write", Idempotent: true}
	PunchChunk     = Method[PunchChunkRequest, MutationReply]{ID: 0x0303, Name: "chunk.punch", Idempotent: true}
	SyncChunks     = Method[SyncChunksRequest, SyncChunksReply]{ID: 0x0304, Name: "chunk.sync", Idempotent: true}
	ChunkEnd       = Method[ChunkEndRequest, ChunkEndReply]{ID: 0x0318, Name: "chunk.end", Idempotent: true}
	ChunkMap       = Method[ChunkRange, ChunkMapReply]{ID: 0x0305, Name: "chunk.map", Idempotent: true}
	FileExtent     = Method[FileChunks, FileExtentReply]{ID: 0x0306, Name: "chunk.extent", Idempotent: true}
	FenceFile      = Method[FenceFileRequest, FileExtentReply]{ID: 0x0307, Name: "chunk.fence", Idempotent: true}
	RemoveFiles    = Method[RemoveFilesRequest, Empty]{ID: 0x0308, Name: "chunk.remove", Idempotent: true}
	Replicate      = Method[ReplicateRequest, ReplicateReply]{ID: 0x0309, Name: "chunk.replicate"}
	ListChunks     = Method[ListChunksRequest, ListChunksReply]{ID: 0x030b, Name: "chunk.list", Idempotent: true}
	CopyChunk      = Method[CopyChunkRequest, MutationReply]{ID: 0x030c, Name: "chunk.copy", Idempotent: true}
	Scrub          = Method[ScrubRequest, ScrubReply]{ID: 0x030d, Name: "chunk.scrub", Idempotent: true}
	Committed      = Method[CommittedRequest, Empty]{ID: 0x030a, Name: "chunk.committed", Idempotent: true}
	LocateChunk    = Method[ChunkRange, LocateChunkReply]{ID: 0x030f, Name: "chunk.locate", Idempotent: true}
	ReconcileChunk = Method[ReconcileChunkRequest, Empty]{ID: 0x030e, Name: "chunk.reconcile", Idempotent: true}
	FindUndone     = Method[FindUndoneRequest, FindUndoneReply]{ID: 0x0310, Name: "chunk.undone", Idempotent: true}

	WriteChunks = Method[WriteChunksRequest, WriteChunksReply]{ID: 0x031f, Name: "chunk.write_many", Idempotent: true}
)

// ChunkAddr identifies one replica of a chunk at a given cluster map epoch.
type ChunkAddr struct {
	Target placement.TargetID
	Epoch  placement.Epoch // sender's epoch; a node with a newer chain returns Redirect
	Chunk  chunkmeta.ID
	Layout placement.Layout
}

// Code implements [codec.Message].
func (m *ChunkAddr) Code(c *codec.Coder) {
	codec.Uint(c, &m.Target)
	codec.Uint(c, &m.Epoch)
	m.Chunk.Code(c)
	m.Layout.Code(c)
}

// ReadChunkRequest reads Len bytes at offset Off. The data is returned in the reply body, with
// holes filled with zeros. A read past the end of the chunk is short.
type ReadChunkRequest struct {
	ChunkAddr
	Off  int64
	Len  int
	User User
}

// IsQuick reports that the server waits for at most one disk read.
func (m *ReadChunkRequest) IsQuick() bool { return true }

// Code implements [codec.Message].
func (m *ReadChunkRequest) Code(c *codec.Coder) {
	m.ChunkAddr.Code(c)
	codec.Int(c, &m.Off)
	codec.Int(c, &m.Len)
	codec.Uint(c, &m.User)
}

// ReadChunkReply lets a reader tell whether the file size that it has cached applies to the data.
type ReadChunkReply struct {
	Generation uint64 // of the file; not below the fencing token of any write that the data reflects
}

// Code implements [codec.Message].
func (m *ReadChunkReply) Code(c *codec.Coder) { codec.Uint(c, &m.Generation) }

// Limits of a [ReadChunksRequest].
const MaxBatchReads, MaxBatchReadBytes = 16, 256 << 10

// ReadChunksRequest reads small files or scattered pages from one target. In the reply's body, each read takes its
// length rounded up to whole sectors.
type ReadChunksRequest struct{ Reads []ReadChunkRequest }

// Code implements [codec.Message].
func (m *ReadChunksRequest) Code(c *codec.Coder) { codec.Messages(c, &m.Reads) }

// PaddedLen returns the room that m takes in the reply to [ReadChunks].
func (m *ReadChunkRequest) PaddedLen() int {
	return (m.Len + chunkmeta.SectorBytes - 1) &^ (chunkmeta.SectorBytes - 1)
}

// ReadChunksReply has the results up to the first read that was short or has failed.
type ReadChunksReply struct{ Reads []ReadChunkReply }

// Code implements [codec.Message].
func (m *ReadChunksReply) Code(c *codec.Coder) { codec.Messages(c, &m.Reads) }

// ChunkRange is a byte range of a chunk. [LocateChunk] returns its location on disk, and [ChunkMap]
// its written extents (for SEEK_DATA, SEEK_HOLE and FIEMAP).
type ChunkRange struct {
	ChunkAddr
	Off, Len int64
}

// Code implements [codec.Message].
func (m *ChunkRange) Code(c *codec.Coder) {
	m.ChunkAddr.Code(c)
	codec.Int(c, &m.Off)
	codec.Int(c, &m.Len)
}

// LocateChunkReply holds the on-disk location for a short-circuit read. It is valid while the key,
// epoch and change count that the node publishes in shared memory match the values here.
type LocateChunkReply struct {
	Key, MapEpoch, Count uint64
	Location             chunkmeta.Location
	Generation           uint64 // see [ReadChunkReply]
	Hot                  bool   // the range was requested recently and is worth caching
}

// Code implements [codec.Message].
func (m *LocateChunkReply) Code(c *codec.Coder) {
	codec.Uint(c, &m.Key)
	codec.Uint(c, &m.MapEpoch)
	codec.Uint(c, &m.Count)
	m.Location.Code(c)
	codec.Uint(c, &m.Generation)
	c.Bool(&m.Hot)
}

// MutationReply is the reply to a chunk write, punch or copy.
type MutationReply struct {
	// SeqFloor is 0 if the mutation was applied, by this attempt or an earlier one. Otherwise the
	// request ID is too old to deduplicate: this attempt was not applied, and an earlier one may
	// have been. Only sequence numbers above SeqFloor are known to be unused.
	SeqFloor uint64
	// Overwrite is the request number for a [command.Overwrite]. It is 0 if the mutation changed
	// nothing, or if losing it would leave a hole in its place.
	Overwrite uint64
	Synced    bool       // all members have honored WriteChunkRequest.Sync; otherwise use [SyncChunks]
	Off       int64      // of an append: where it is stored in the chunk
	Mtime     posix.Time // of an append: the chunk's afterwards, or 0 if that is unknown

	// Headroom is the bytes that the target is sure to accept with UseReserve. It is set only for a write that
	// [WriteChunkRequest.StartsFile].
	Headroom int64
}

// Code implements [codec.Message].
func (m *MutationReply) Code(c *codec.Coder) {
	codec.Uint(c, &m.SeqFloor)
	codec.Uint(c, &m.Overwrite)
	c.Bool(&m.Synced)
	codec.Int(c, &m.Off)
	codec.Int(c, &m.Mtime)
	codec.Int(c, &m.Headroom)
}

// ChunkEndRequest asks a chain's head how far a chunk has been appended to. It fails with [ErrFenced] like a write.
type ChunkEndRequest struct {
	ChunkAddr
	Token uint64 // as in [WriteChunkRequest]
}

// IsQuick reports that the server waits for no more than it does for an append.
func (m *ChunkEndRequest) IsQuick() bool { return true }

// Code implements [codec.Message].
func (m *ChunkEndRequest) Code(c *codec.Coder) {
	m.ChunkAddr.Code(c)
	codec.Uint(c, &m.Token)
}

// ChunkEndReply describes the data that all replicas have. It is zero for a chunk that does not exist.
type ChunkEndReply struct {
	Length int64 // in bytes
	Mtime  posix.Time
}

// Code implements [codec.Message].
func (m *ChunkEndReply) Code(c *codec.Coder) {
	codec.Int(c, &m.Length)
	codec.Int(c, &m.Mtime)
}

// WriteChunkRequest writes the frame body at byte offset Off.
type WriteChunkRequest struct {
	ChunkAddr
	RequestID chunkmeta.RequestID
	Token     uint64 // fencing token: the generation of the write delegation
	UnderLock bool   // the client holds a file lock, so the head needs its node lease
	Off       int64
	// Extents, if not empty, replaces Off: the body is scattered over these ascending ranges. A
	// failure may leave any prefix of them written.
	Extents []chunkmeta.Extent

	Sync       bool // each member flushes its target before it responds
	OutOfOrder bool // the preceding bytes may not be stored yet; see [chunkmeta.Written]
	Append     bool // write at the end of the chunk instead, if that is past Off; see [ErrChunkFull]
	Copied     bool // sent for a [CopyChunkRequest], of which another attempt may have been a punch
	User       User

	// These are for data that is sent after its file was closed or got its mtime. Restricted clients cannot use them.
	UseReserve bool       // a full target takes the write from its reserve; see [MutationReply]
	Mtime      posix.Time // the time of the write for size recovery, or 0 for the time at which it is stored
}

// StartsFile reports whether m writes the first byte of its file.
func (m *WriteChunkRequest) StartsFile() bool { return m.Chunk.Index == 0 && m.Off == 0 }

// IsQuick reports whether m, if it is small, is normally served without waiting for a disk.
func (m *WriteChunkRequest) IsQuick() bool { return !m.Sync }

// Code implements [codec.Message].
func (m *WriteChunkRequest) Code(c *codec.Coder) {
	m.ChunkAddr.Code(c)
	m.RequestID.Code(c)
	codec.Uint(c, &m.Token)
	c.Bool(&m.UnderLock)
	codec.Int(c, &m.Off)
	codec.Messages(c, &m.Extents)
	c.Bits(&m.OutOfOrder, &m.Copied, &m.Sync, &m.Append, &m.UseReserve)
	codec.Uint(c, &m.User)
	codec.Int(c, &m.Mtime)
}

// MaxBatchWrites limits the writes of a [WriteChunksRequest], and so the time for which it occupies a worker. That many
// of a mount's smallest buffers fill a request of 4 MiB.
const MaxBatchWrites = 256

// WriteChunksRequest stores small files on one target. The frame body has the data of each write in turn.
type WriteChunksRequest struct{ Writes []ChunkWrite }

// Code implements [codec.Message].
func (m *WriteChunksRequest) Code(c *codec.Coder) { codec.Messages(c, &m.Writes) }

// ChunkWrite is one write of a [WriteChunksRequest].
type ChunkWrite struct {
	WriteChunkRequest
	Len int // bytes of the frame body
}

// Code implements [codec.Message].
func (m *ChunkWrite) Code(c *codec.Coder) {
	m.WriteChunkRequest.Code(c)
	codec.Int(c, &m.Len)
}

// WriteChunksReply has the results of the writes before the first that has failed or was not applied.
type WriteChunksReply struct{ Writes []MutationReply }

// Code implements [codec.Message].
func (m *WriteChunksReply) Code(c *codec.Coder) { codec.Messages(c, &m.Writes) }

// ErrChunkFull refuses an append that would cross the end of its chunk. No attempt of it has been applied.
const ErrChunkFull = syscall.EXFULL

// MaxWriteExtents limits WriteChunkRequest.Extents.
const MaxWriteExtents = 256

// ListExtents returns the ranges that a body of n bytes is written to, or nil if they are invalid.
func (m *WriteChunkRequest) ListExtents(n int) []chunkmeta.Extent {
	all := m.Extents
	pos := int64(0)
	left := int64(n)
	if len(all) == 0 {
		all = []chunkmeta.Extent{{Off: m.Off, Len: left}}
	}
	for _, e := range all {
		if e.Off < pos || e.Len < 0 || e.Len > left || e.Off > int64(m.Layout.ChunkBytes)-e.Len {
			return nil
		}
		pos = e.Off + e.Len
		left -= e.Len
	}
	if left > 0 || len(all) > MaxWriteExtents || m.Append && len(m.Extents) > 0 {
		return nil
	}
	return all
}

// PunchChunkRequest punches a hole of Len bytes at offset Off.
type PunchChunkRequest struct {
	ChunkAddr
	RequestID chunkmeta.RequestID
	Token     uint64 // fencing token: the generation of the write delegation
	UnderLock bool   // the client holds a file lock, so the head needs its node lease
	Truncate  bool   // the chunk ends at Off afterwards
	Off, Len  int64
}

// Code implements [codec.Message].
func (m *PunchChunkRequest) Code(c *codec.Coder) {
	m.ChunkAddr.Code(c)
	m.RequestID.Code(c)
	codec.Uint(c, &m.Token)
	c.Bits(&m.UnderLock, &m.Truncate)
	codec.Int(c, &m.Off)
	codec.Int(c, &m.Len)
}

// CopyChunkRequest is a server-side copy of Len bytes from offset Off of a local chunk to offset
// ToOff of chunk To. To.Target is the head of the destination chain. The write is out of order.
type CopyChunkRequest struct {
	ChunkAddr
	Off       int64
	Len       int
	To        ChunkAddr
	ToOff     int64
	RequestID chunkmeta.RequestID
	Token     uint64 // fencing token: the generation of the write delegation
	UnderLock bool   // the client holds a file lock, so the head needs its node lease

	Generation uint64 // of the source file, when its size was read
}

// ErrSourceChanged rejects a copy whose source may have been truncated since its size was read.
const ErrSourceChanged = syscall.EKEYEXPIRED

// Code implements [codec.Message].
func (m *CopyChunkRequest) Code(c *codec.Coder) {
	m.ChunkAddr.Code(c)
	codec.Uint(c, &m.Generation)
	codec.Int(c, &m.Off)
	codec.Int(c, &m.Len)
	m.To.Code(c)
	codec.Int(c, &m.ToOff)
	m.RequestID.Code(c)
	codec.Uint(c, &m.Token)
	c.Bool(&m.UnderLock)
}

// SyncChunksRequest makes all writes that the target has acknowledged durable.
type SyncChunksRequest struct {
	Target placement.TargetID
	User   User      // who has called fsync
	Ino    posix.Ino // on which file; only for the slow request log, and may be 0
}

// Code implements [codec.Message].
func (m *SyncChunksRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Target)
	codec.Uint(c, &m.User)
	codec.Uint(c, &m.Ino)
}

// SyncChunksReply holds the node's latest epoch. The client uses that map to detect targets that
// have restarted.
type SyncChunksReply struct{ Epoch placement.Epoch }

// Code implements [codec.Message].
func (m *SyncChunksReply) Code(c *codec.Coder) { codec.Uint(c, &m.Epoch) }

// ChunkMapReply lists the written extents in offset order.
type ChunkMapReply struct{ Extents []chunkmeta.Extent }

// Code implements [codec.Message].
func (m *ChunkMapReply) Code(c *codec.Coder) { codec.Messages(c, &m.Extents) }

// ErrFenced rejects a mutation whose fencing token is obsolete. No attempt of it has been applied,
// and none will be.
const ErrFenced = syscall.EKEYREVOKED

// FileChunks selects the chunks of a file in the placement groups that Target heads at Epoch.
type FileChunks struct {
	Target placement.TargetID
	Epoch  placement.Epoch
	Ino    posix.Ino
	Layout placement.Layout
	Groups placement.GroupSet
}

// Code implements [codec.Message].
func (m *FileChunks) Code(c *codec.Coder) {
	codec.Uint(c, &m.Target)
	codec.Uint(c, &m.Epoch)
	codec.Uint(c, &m.Ino)
	m.Layout.Code(c)
	m.Groups.Code(c)
}

// FileExtentReply summarizes chunks of a file. It is zero if there are none.
type FileExtentReply struct {
	End   int64      // file offset past the last byte
	Bytes int64      // total allocated bytes
	Mtime posix.Time // latest modification time
	// Written is in file offsets, and may omit the highest out-of-order ranges. Only [FenceFile]
	// sets it.
	Written chunkmeta.Written
	Holes   []command.Holes // see FenceFileRequest.Verify
}

// Add merges the summary of other chunks into m.
func (m *FileExtentReply) Add(o FileExtentReply) {
	m.End = max(m.End, o.End)
	m.Bytes += o.Bytes
	m.Mtime = max(m.Mtime, o.Mtime)
	m.Written = m.Written.Merge(o.Written)
	m.Holes = append(m.Holes, o.Holes...)
}

// Code implements [codec.Message].
func (m *FileExtentReply) Code(c *codec.Coder) {
	codec.Int(c, &m.End)
	codec.Int(c, &m.Bytes)
	codec.Int(c, &m.Mtime)
	m.Written.Code(c)
	codec.Messages(c, &m.Holes)
}

// FenceFileRequest makes a target drain and then reject a file's mutations with tokens below Token.
// It then either discards the data past Size bytes or summarizes the chunks, taking Size as the
// end of in-order data. Only the metadata leader sends it.
type FenceFileRequest struct {
	FileChunks
	Token    uint64
	Size     int64
	Truncate bool
	Sync     bool              // flush the target afterwards
	Verify   command.HoleQuery // also list the holes here

	// If EmptiedIn is not 0, the first chunk is emptied first, if its data is from an earlier generation.
	EmptiedIn uint64
}

// Code implements [codec.Message].
func (m *FenceFileRequest) Code(c *codec.Coder) {
	m.FileChunks.Code(c)
	codec.Uint(c, &m.Token)
	codec.Int(c, &m.Size)
	c.Bits(&m.Truncate, &m.Sync)
	m.Verify.Code(c)
	codec.Uint(c, &m.EmptiedIn)
}

// FindUndoneRequest asks a chain head which overwrites of a fenced file it does not have. Only the
// metadata leader sends it.
type FindUndoneRequest struct {
	FileChunks
	Overwrites []command.Overwrite
}

// Code implements [codec.Message].
func (m *FindUndoneRequest) Code(c *codec.Coder) {
	m.FileChunks.Code(c)
	codec.Messages(c, &m.Overwrites)
}

// FindUndoneReply lists the ranges of the overwrites that were undone.
type FindUndoneReply struct{ Ranges []command.Range }

// Code implements [codec.Message].
func (m *FindUndoneReply) Code(c *codec.Coder) { codec.Messages(c, &m.Ranges) }

// RemoveFilesRequest deletes all chunks of deleted files. Only the metadata leader sends it.
type RemoveFilesRequest struct {
	Fence  bool // also reject delayed writes, which would recreate the chunks
	Target placement.TargetID
	Inos   []posix.Ino
}

// Code implements [codec.Message].
func (m *RemoveFilesRequest) Code(c *codec.Coder) {
	c.Bool(&m.Fence)
	codec.Uint(c, &m.Target)
	codec.Slice(c, &m.Inos, codec.Uint[posix.Ino])
}

// Change is the type of a replicated chunk mutation.
type Change uint8

// Chunk mutation types.
const (
	ChangeWrite    Change = iota // write the body at Off
	ChangePunch                  // punch a hole of Len bytes at Off
	ChangeTruncate               // truncate to Len bytes
	ChangeRemove
)

// ReplicateRequest forwards a mutation to the next replica in a chain. The receiver applies it only
// if its chunk is at version Prev, and forwards it either way.
type ReplicateRequest struct {
	ChunkAddr       // Epoch is the chain's epoch
	chunkmeta.Stamp // identifies the mutation
	Change          Change
	Prev            uint64
	Token           uint64 // fencing token of a client's write, for [ReadChunkReply]
	Ticket          uint64 // of a full copy; a step without one only requests it
	Off, Len        int64
	Pipelined       bool // the mutation that leads to Prev may arrive later
	NoForward       bool // set when the head repairs a single replica
	Push            bool // a step of PushChunk; Epoch is that of the cluster map
	UseReserve      bool // the head applies it regardless, so a full replica must not refuse it

	Extents []chunkmeta.Extent // as in [WriteChunkRequest]
	Sync    bool               // likewise
}

// IsQuick reports whether m, if it is small, is normally served without waiting for a disk or another request.
func (m *ReplicateRequest) IsQuick() bool { return !m.Sync && !m.Pipelined }

// Code implements [codec.Message].
func (m *ReplicateRequest) Code(c *codec.Coder) {
	m.ChunkAddr.Code(c)
	codec.Uint(c, &m.Change)
	codec.Uint(c, &m.Prev)
	codec.Uint(c, &m.Token)
	codec.Uint(c, &m.Ticket)
	m.Stamp.Code(c)
	codec.Int(c, &m.Off)
	codec.Int(c, &m.Len)
	codec.Messages(c, &m.Extents)
	c.Bits(&m.NoForward, &m.Push, &m.Sync, &m.Pipelined, &m.UseReserve)
	if m.Change > ChangeRemove {
		c.Fail("invalid change type %d", m.Change)
	}
}

// ReplicateReply lists the replicas that skipped the mutation because they were not at version
// Prev. The head repairs them by sending the whole chunk.
type ReplicateReply struct {
	Stale    []placement.TargetID
	Ticket   uint64 // see ReplicateRequest.Ticket
	Headroom int64  // bytes that each of the replicas has set aside for requests with UseReserve
}

// Code implements [codec.Message].
func (m *ReplicateReply) Code(c *codec.Coder) {
	codec.Slice(c, &m.Stale, codec.Uint)
	codec.Uint(c, &m.Ticket)
	codec.Int(c, &m.Headroom)
}

// CommittedRequest notifies a replica that the listed versions have reached the whole chain and may
// be served to readers.
type CommittedRequest struct {
	Target   placement.TargetID
	Chunks   []chunkmeta.ID
	Versions []uint64 // committed version of each element of Chunks
}

// Code implements [codec.Message].
func (m *CommittedRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Target)
	codec.Messages(c, &m.Chunks)
	codec.Slice(c, &m.Versions, codec.Uint)
	if len(m.Chunks) != len(m.Versions) {
		c.Fail("%d chunks, %d versions", len(m.Chunks), len(m.Versions))
	}
}

// ReconcileChunkRequest makes the chain head bring all replicas of a chunk to its own version. It
// is sent by a replica that has missed the commit notification.
type ReconcileChunkRequest struct{ ChunkAddr }

// ListChunksRequest lists a target's chunks with IDs greater than After, in ID order.
type ListChunksRequest struct {
	Target placement.TargetID
	After  chunkmeta.ID
	Limit  int // the node may return fewer
	// Epoch, if nonzero, is the minimum cluster map epoch the node must have. With an older map,
	// the node might later delete chunks that it has listed.
	Epoch placement.Epoch
	Only  posix.Ino // if nonzero, omit other files; restricted clients must set it
}

// Code implements [codec.Message].
func (m *ListChunksRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Target)
	m.After.Code(c)
	codec.Int(c, &m.Limit)
	codec.Uint(c, &m.Epoch)
	codec.Uint(c, &m.Only)
}

// ListChunksReply is one page of a chunk listing. An empty page ends the listing.
type ListChunksReply struct{ Chunks []chunkmeta.Info }

// Code implements [codec.Message].
func (m *ListChunksReply) Code(c *codec.Coder) { codec.Messages(c, &m.Chunks) }

// ScrubRequest polls a node's scrub progress. A nonzero Run is a random ID chosen by the caller.
// The reply then describes a full pass that started after the node first saw that ID, and the node
// starts one if necessary.
type ScrubRequest struct{ Run uint64 }

// Code implements [codec.Message].
func (m *ScrubRequest) Code(c *codec.Coder) { codec.Uint(c, &m.Run) }

// ScrubReply reports the progress of a scrub pass.
type ScrubReply struct {
	Running       bool // in progress or scheduled
	Chunks, Done  int64
	Corrupt       int64  // chunks that failed checksum verification
	Repairing     int64  // chunks being restored from other replicas
	Unrecoverable int64  // corrupt chunks with no other replica
	Error         string // reason the pass was aborted, if any
}

// Code implements [codec.Message].
func (m *ScrubReply) Code(c *codec.Coder) {
	c.Bool(&m.Running)
	codec.Int(c, &m.Chunks)
	codec.Int(c, &m.Done)
	codec.Int(c, &m.Corrupt)
	codec.Int(c, &m.Repairing)
	codec.Int(c, &m.Unrecoverable)
	c.String(&m.Error)
}
