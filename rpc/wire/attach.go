package wire

import (
	"crypto/sha256"
	"encoding/hex"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Methods of the nodes' cache of attached sources. See docs/decisions/0044-attach.md.
var (
	// ReadSource returns part of a blob in the reply body, after having it fetched if necessary.
	ReadSource = Method[ReadSourceRequest, ReadSourceReply]{ID: 0x0501, Name: "attach.read", Idempotent: true}
	// ListSource is ReadSource for names and attributes.
	ListSource = Method[ReadSourceRequest, ReadSourceReply]{
		ID: 0x0502, Name: "attach.list", Idempotent: true, Confidential: true,
	}
	// Prefetch has a chunk fetched, unless it is cached or there is no room for it.
	Prefetch = Method[PrefetchRequest, PrefetchReply]{ID: 0x0503, Name: "attach.prefetch", Idempotent: true}
	// PollFetches registers a fetcher, and waits up to a second for blobs that it should fetch.
	PollFetches = Method[PollFetchesRequest, PollFetchesReply]{ID: 0x0504, Name: "attach.poll"}
	// DeliverBlob completes a fetch. The request body is the blob.
	DeliverBlob = Method[DeliverBlobRequest, Empty]{
		ID: 0x0505, Name: "attach.deliver", Idempotent: true, Confidential: true,
	}
	// InspectSource returns a node's counters for an attachment, and optionally drops it.
	InspectSource = Method[InspectSourceRequest, SourceStats]{ID: 0x0506, Name: "attach.inspect", Idempotent: true}
	// LocateSource returns where the data of a ReadSource is on the node's disks, or no runs if it is not cached.
	LocateSource = Method[ReadSourceRequest, LocateChunkReply]{ID: 0x0507, Name: "attach.locate", Idempotent: true}
)

// SourceChunkBytes is the unit in which the files of a source are spread over the nodes, and the largest fetch.
const SourceChunkBytes = 4 << 20

// A node ends a long wait for a fetch with a [Transient] status that has one of these errnos.
const (
	SourceSlow    = syscall.EINPROGRESS // the fetcher makes progress
	SourceStalled = syscall.ETIMEDOUT   // the fetcher is impaired
)

// ImportFailed is the errno of the leader's [Transient] or [Broken] status if a request needs a directory of a writable
// attachment that the source does not list. While the import makes progress, it is [SourceSlow].
const ImportFailed = syscall.EREMOTEIO

// AttachmentID names an attachment. Knowing it permits reading.
type AttachmentID string

// AttachmentSecret permits supplying an attachment's contents.
type AttachmentSecret string

// ID returns the ID, from which the secret cannot be derived.
func (s AttachmentSecret) ID() AttachmentID {
	sum := sha256.Sum256([]byte(s))
	return AttachmentID(hex.EncodeToString(sum[:16]))
}

// BlobKind says what a blob holds.
type BlobKind uint8

// The kinds of blobs.
const (
	BlobData    BlobKind = iota // a range of a file
	BlobListing                 // a SourceListing of a directory
	BlobEntry                   // a SourceListing of one name, which is empty if that does not exist
	BlobPage                    // a SourceListing of a range of the names in a directory
)

// Blob identifies the result of one request to a source.
type Blob struct {
	Kind BlobKind
	Path string // relative to the source, which is "."

	// These are only for BlobData.
	Version        string // see SourceEntry
	Size, Off, Len int64  // of the file, and of the range; in bytes

	// These are only for BlobPage.
	From, To string // From <= name < To; To is empty for the last page
	Lister   uint64 // see SourceListing
}

// Code implements [codec.Message].
func (m *Blob) Code(c *codec.Coder) {
	codec.Uint(c, &m.Kind)
	c.String(&m.Path)
	c.String(&m.Version)
	codec.Int(c, &m.Size)
	codec.Int(c, &m.Off)
	codec.Int(c, &m.Len)
	c.String(&m.From)
	c.String(&m.To)
	codec.Uint(c, &m.Lister)
}

// SourceEntry is a file, directory or symbolic link of a source.
type SourceEntry struct {
	Name    string
	Mode    posix.Mode
	Size    int64 // bytes
	Mtime   posix.Time
	Version string // changes with a file's contents; for a symbolic link, its target
}

// Code implements [codec.Message].
func (m *SourceEntry) Code(c *codec.Coder) {
	c.String(&m.Name)
	codec.Uint(c, &m.Mode)
	codec.Int(c, &m.Size)
	codec.Int(c, &m.Mtime)
	c.String(&m.Version)
}

// SourceListing holds entries, sorted by name. That of a large directory has pages instead.
type SourceListing struct {
	Entries []SourceEntry
	Pages   []string // the first name of each, in order
	Lister  uint64   // the fetcher that has the pages; any other must scan the directory first
}

// Code implements [codec.Message].
func (m *SourceListing) Code(c *codec.Coder) {
	codec.Messages(c, &m.Entries)
	codec.Slice(c, &m.Pages, (*codec.Coder).String)
	codec.Uint(c, &m.Lister)
}

// ReadSourceRequest selects up to Len bytes at offset Off of a blob.
type ReadSourceRequest struct {
	ID       AttachmentID
	Blob     Blob
	Off, Len int
}

// Code implements [codec.Message].
func (m *ReadSourceRequest) Code(c *codec.Coder) {
	c.String((*string)(&m.ID))
	m.Blob.Code(c)
	codec.Int(c, &m.Off)
	codec.Int(c, &m.Len)
}

// ReadSourceReply gives the size of the whole blob, in bytes.
type ReadSourceReply struct{ Size int }

// Code implements [codec.Message].
func (m *ReadSourceReply) Code(c *codec.Coder) { codec.Int(c, &m.Size) }

// PrefetchRequest names a chunk.
type PrefetchRequest struct {
	ID         AttachmentID
	Blob       Blob
	Background bool // no user waits for it, so a node may keep its space for what is read
}

// Code implements [codec.Message].
func (m *PrefetchRequest) Code(c *codec.Coder) {
	c.String((*string)(&m.ID))
	m.Blob.Code(c)
	c.Bool(&m.Background)
}

// PrefetchReply tells a fill how to continue.
type PrefetchReply struct {
	Full     bool // there was no room
	Busy     bool // readers have lately waited for the source
	Requests int  // the cluster's current limit on requests to the source
}

// Code implements [codec.Message].
func (m *PrefetchReply) Code(c *codec.Coder) {
	c.Bits(&m.Full, &m.Busy)
	codec.Int(c, &m.Requests)
}

// PollFetchesRequest identifies a fetcher.
type PollFetchesRequest struct {
	Secret AttachmentSecret
	// Fetcher is random. It must change after any failed call, so that the node assigns lost fetches again.
	Fetcher     uint64
	Host        placement.HostID
	Lister      uint64 // random too, but constant; see SourceListing
	Impairment  string // why its requests to the source fail or hang, if they do; another host may do better
	Requests    int    // its share of the limit on requests, which throttling can reduce to 0
	LowPriority bool   // the source's data gives way to that of others in a full cache
}

// Code implements [codec.Message].
func (m *PollFetchesRequest) Code(c *codec.Coder) {
	c.String((*string)(&m.Secret))
	codec.Uint(c, &m.Fetcher)
	codec.Uint(c, &m.Host)
	codec.Uint(c, &m.Lister)
	c.String(&m.Impairment)
	codec.Int(c, &m.Requests)
	c.Bool(&m.LowPriority)
}

// PollFetchesReply lists blobs to fetch and deliver.
type PollFetchesReply struct{ Blobs []Blob }

// Code implements [codec.Message].
func (m *PollFetchesReply) Code(c *codec.Coder) { codec.Messages(c, &m.Blobs) }

// DeliverBlobRequest is the outcome of a fetch.
type DeliverBlobRequest struct {
	Secret    AttachmentSecret
	Fetcher   uint64
	Blob      Blob
	Errno     syscall.Errno // 0 after success
	Error     string        // names the file at the source
	Temporary bool          // the readers should retry
}

// Code implements [codec.Message].
func (m *DeliverBlobRequest) Code(c *codec.Coder) {
	c.String((*string)(&m.Secret))
	codec.Uint(c, &m.Fetcher)
	m.Blob.Code(c)
	codec.Uint(c, &m.Errno)
	c.String(&m.Error)
	c.Bool(&m.Temporary)
}

// InspectSourceRequest names an attachment.
type InspectSourceRequest struct {
	Secret AttachmentSecret
	Drop   bool // evict all of it
}

// Code implements [codec.Message].
func (m *InspectSourceRequest) Code(c *codec.Coder) {
	c.String((*string)(&m.Secret))
	c.Bool(&m.Drop)
}

// SourceStats counts bytes of file data.
type SourceStats struct {
	Hit, Missed     int64 // read without and with a wait for the source
	Fetched, Cached int64
}

// Code implements [codec.Message].
func (m *SourceStats) Code(c *codec.Coder) {
	codec.Int(c, &m.Hit)
	codec.Int(c, &m.Missed)
	codec.Int(c, &m.Fetched)
	codec.Int(c, &m.Cached)
}
