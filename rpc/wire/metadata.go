package wire

import (
	"time"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Mutate returns the method for commands of kind k. Mutations are served by the metadata leader and
// are idempotent within a session.
func Mutate(k command.Kind) Method[command.Entry, MutateReply] {
	return Method[command.Entry, MutateReply]{ID: 0x0200 + uint16(k), Name: "meta." + k.String(), Idempotent: true}
}

// Metadata methods that do not append to the Raft log.
var (
	Lookup    = Method[LookupRequest, LookupReply]{ID: 0x0101, Name: "meta.lookup", Idempotent: true}
	ReadDir   = Method[ReadDirRequest, ReadDirReply]{ID: 0x0102, Name: "meta.readdir", Idempotent: true}
	ReadDirs  = Method[ReadDirsRequest, ReadDirsReply]{ID: 0x0110, Name: "meta.readdirs", Idempotent: true}
	Xattr     = Method[XattrRequest, XattrReply]{ID: 0x0103, Name: "meta.xattr", Idempotent: true}
	StatFS    = Method[StatFSRequest, StatFSReply]{ID: 0x0104, Name: "meta.statfs", Idempotent: true}
	KeepAlive = Method[KeepAliveRequest, KeepAliveReply]{ID: 0x0105, Name: "meta.keepalive", Idempotent: true}

	LastChange = Method[Empty, LastChangeReply]{ID: 0x0172, Name: "meta.last_change", Idempotent: true}
)

// Empty is a request or reply without fields.
type Empty struct{}

// Code implements [codec.Message].
func (*Empty) Code(*codec.Coder) {}

// LookupRequest resolves a path and returns the inode's attributes. If Open is set, it also opens
// the inode for reading.
type LookupRequest struct {
	At       command.At
	NoFollow bool // do not follow a symlink in the last path component
	Cred     posix.Cred
	Access   posix.Mode // required permission bits as in access(2); 0 skips the check
	Open     bool       // pin the inode, even if unlinked, until Session closes it
	Session  uint64     // caller's session; 0 if it has none
	Cached   bool       // allow any node to respond from its metadata cache
	// Grant requests capabilities on the result. At must be an inode or a single name in a directory.
	Grant bool
	// MayLag accepts the times and size of a directory without the changes that are queued under its shares. It needs
	// Grant and NoFollow.
	MayLag  bool
	OpenSeq uint64 // with Open: orders this open against the closes in keep-alives
	Held    bool   // Session already has the inode open for reading
	AttrOptions

	MaxAge time.Duration // with Cached: accept only a cache entry that is younger
}

// AttrOptions selects how the leader obtains the attributes of a file that is being written.
type AttrOptions struct {
	// Exact fails the request if the size cannot be recovered or the data may have been collected.
	// Without it, the last committed attributes are returned.
	Exact         bool
	SkipBlocks    bool  // Blocks may be out of date
	CountBlocksTo int64 // if nonzero, the caller has unreported allocations below this byte offset
}

// Code implements [codec.Message].
func (m *LookupRequest) Code(c *codec.Coder) {
	m.At.Code(c)
	c.Bool(&m.NoFollow)
	m.Cred.Code(c)
	codec.Uint(c, &m.Access)
	c.Bool(&m.Open)
	codec.Uint(c, &m.Session)
	c.Bool(&m.Cached)
	c.Bits(&m.Grant, &m.Exact, &m.SkipBlocks, &m.MayLag)
	codec.Uint(c, &m.OpenSeq)
	c.Bool(&m.Held)
	codec.Int(c, &m.CountBlocksTo)
	codec.Int(c, &m.MaxAge)
}

// LookupReply describes the resolved inode. Attr.Ino is 0 for a name whose absence may be cached.
type LookupReply struct {
	Attr   posix.Attr
	Layout placement.Layout // for a directory, inherited by new files; zero means default
	Link   string           // symlink target
	Epoch  placement.Epoch  // of the leader's cluster map, if the request was Exact or for a grant
	Caps   Caps             // granted on the inode
	Term   uint64           // in which they were granted; they do not survive a failover
	Age    time.Duration    // of the cache entry; 0 if the leader was asked
}

// Code implements [codec.Message].
func (m *LookupReply) Code(c *codec.Coder) {
	m.Attr.Code(c)
	m.Layout.Code(c)
	c.String(&m.Link)
	codec.Uint(c, &m.Epoch)
	codec.Uint(c, &m.Caps)
	codec.Uint(c, &m.Term)
	codec.Int(c, &m.Age)
}

// LastChangeReply says for how long, at least, only mounts have changed the namespace.
type LastChangeReply struct{ Age time.Duration }

// Code implements [codec.Message].
func (m *LastChangeReply) Code(c *codec.Coder) { codec.Int(c, &m.Age) }

// ReadDirRequest lists the directory entries whose names sort after After.
type ReadDirRequest struct {
	Dir     posix.Ino
	Cred    posix.Cred
	After   string
	Limit   int    // maximum number of entries; the node may return fewer
	Attrs   bool   // also return attributes (readdirplus)
	Session uint64 // session requesting capabilities on the result; 0 for none
	Ahead   bool   // only for the cache: the page is empty if it would have to wait for revocations
}

// Code implements [codec.Message].
func (m *ReadDirRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Dir)
	m.Cred.Code(c)
	c.String(&m.After)
	codec.Int(c, &m.Limit)
	c.Bits(&m.Attrs, &m.Ahead)
	codec.Uint(c, &m.Session)
}

// ReadDirReply is one page of a directory, sorted bytewise by name, without "." and "..".
type ReadDirReply struct {
	Entries []posix.Dirent
	Attrs   []posix.Attr // parallel to Entries, if requested
	Parent  posix.Ino    // inode of ".."
	End     bool         // no entries follow

	// These are set only if the request has a session. Attrs with Writing set are then out of date.
	Layouts []placement.Layout // parallel to Attrs
	Caps    []Caps             // granted on each entry; parallel to Attrs
	DirCaps Caps               // granted on the directory
	Term    uint64             // as in LookupReply
	Epoch   placement.Epoch    // of the leader's cluster map
}

// Code implements [codec.Message].
func (m *ReadDirReply) Code(c *codec.Coder) {
	codec.Messages(c, &m.Entries)
	codec.Messages(c, &m.Attrs)
	codec.Uint(c, &m.Parent)
	c.Bool(&m.End)
	codec.Uint(c, &m.DirCaps)
	codec.Slice(c, &m.Caps, codec.Uint[Caps])
	codec.Uint(c, &m.Term)
	codec.Messages(c, &m.Layouts)
	codec.Uint(c, &m.Epoch)
}

// MaxReadDirs is the most directories that one reply lists. It makes a reply cost the leader about as much as one full
// page.
const MaxReadDirs = 256

// ReadDirsRequest lists directories that a mount expects to need. It recalls no delegation.
type ReadDirsRequest struct {
	Dirs  []ReadDirRequest // their Limit is ignored
	Limit int              // maximum number of entries in all
}

// Code implements [codec.Message].
func (m *ReadDirsRequest) Code(c *codec.Coder) {
	codec.Messages(c, &m.Dirs)
	codec.Int(c, &m.Limit)
}

// ReadDirsReply has a page for each of the first directories of the request. One without DirCaps says nothing.
type ReadDirsReply struct{ Pages []ReadDirReply }

// Code implements [codec.Message].
func (m *ReadDirsReply) Code(c *codec.Coder) { codec.Messages(c, &m.Pages) }

// XattrRequest reads an extended attribute, or lists all attribute names if Name is empty.
type XattrRequest struct {
	At       command.At
	NoFollow bool
	Cred     posix.Cred
	Name     string
	Session  uint64 // caller's session
}

// Code implements [codec.Message].
func (m *XattrRequest) Code(c *codec.Coder) {
	m.At.Code(c)
	c.Bool(&m.NoFollow)
	m.Cred.Code(c)
	c.String(&m.Name)
	codec.Uint(c, &m.Session)
}

// XattrReply carries the value or the names.
type XattrReply struct {
	Value []byte
	Names []string
}

// Code implements [codec.Message].
func (m *XattrReply) Code(c *codec.Coder) {
	c.Blob(&m.Value)
	codec.Slice(c, &m.Names, (*codec.Coder).String)
}

// StatFSRequest names the inode whose directory quotas are wanted, or 0.
type StatFSRequest struct{ Ino posix.Ino }

// Code implements [codec.Message].
func (m *StatFSRequest) Code(c *codec.Coder) { codec.Uint(c, &m.Ino) }

// StatFSReply reports file system capacity and usage.
type StatFSReply struct {
	Bytes, Free int64 // summed over all serving targets
	Held        int64 // the part of Free that snapshots hold, and give up on demand
	Releasable  int64 // beyond Free, what a job's drain frees on demand; an estimate that lags behind the writers
	Draining    bool  // a job's drain frees space on demand
	Inodes      int64 // in use
	Replicas    int   // default replication factor
	Quota       DirSpace
	Released    ReleasedTotals
}

// Code implements [codec.Message].
func (m *StatFSReply) Code(c *codec.Coder) {
	codec.Int(c, &m.Bytes)
	codec.Int(c, &m.Free)
	codec.Int(c, &m.Held)
	codec.Int(c, &m.Releasable)
	c.Bool(&m.Draining)
	codec.Int(c, &m.Inodes)
	codec.Int(c, &m.Replicas)
	m.Quota.Code(c)
	codec.Int(c, &m.Released.Files)
	codec.Int(c, &m.Released.Bytes)
}

// KeepAliveRequest renews a session and reports the inodes it has open for reading. After a change
// of term the client sends the full set; otherwise it sends the changes since the last call.
type KeepAliveRequest struct {
	Session uint64
	Term    uint64 // term from the previous reply
	Opened  []posix.Ino
	Closed  []posix.Ino
	OpenSeq uint64 // Closed applies only to opens numbered below this
	Report  UsageReport
	Lease   bool   // renew the lease under which a mount uses its capabilities
	After   uint64 // with Lease: as in [StreamRequest]

	// Writable lists those of Opened that have had a handle with write access, which is not yet registered as a writer.
	Writable []posix.Ino

	Subjects QuotaSubjects // only while [QuotaState].Enabled
}

// UsageReport holds what a client has counted since its previous report.
type UsageReport struct {
	Client uint64 // random; it outlasts the client's sessions
	Seq    uint64 // from 1; a retry has the same number and contents
	Usage  []Usage
	Caches []CacheUsage
}

// Code implements [codec.Message].
func (m *UsageReport) Code(c *codec.Coder) {
	codec.Uint(c, &m.Client)
	codec.Uint(c, &m.Seq)
	codec.Messages(c, &m.Usage)
	codec.Messages(c, &m.Caches)
}

// CacheUsage holds the statistics of one client cache.
type CacheUsage struct {
	Name      string
	Max, Used int64
	Counters  []uint64 // cache zone counters, flattened by package zones
}

// Code implements [codec.Message].
func (m *CacheUsage) Code(c *codec.Coder) {
	c.String(&m.Name)
	codec.Int(c, &m.Max)
	codec.Int(c, &m.Used)
	codec.Slice(c, &m.Counters, codec.Uint[uint64])
}

// Usage holds a client's I/O accounting for one user, job or directory tree.
type Usage struct {
	Filter, Name string
	Counters     []uint64 // zone counters, flattened by package zones
}

// Code implements [codec.Message].
func (m *Usage) Code(c *codec.Coder) {
	c.String(&m.Filter)
	c.String(&m.Name)
	codec.Slice(c, &m.Counters, codec.Uint[uint64])
}

// Limit holds the rate limits and quota state that a client enforces for a user, job or directory
// tree. With Filter "client" and an empty Name, it applies to the whole client.
type Limit struct {
	Filter, Name    string
	Bytes, Requests uint64 // per second; 0 means unlimited
	Full            bool   // a job or client has reached its quota on bytes written
}

// Code implements [codec.Message].
func (m *Limit) Code(c *codec.Coder) {
	c.String(&m.Filter)
	c.String(&m.Name)
	codec.Uint(c, &m.Bytes)
	codec.Uint(c, &m.Requests)
	c.Bool(&m.Full)
}

// Code implements [codec.Message].
func (m *KeepAliveRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Session)
	codec.Uint(c, &m.Term)
	codec.Slice(c, &m.Opened, codec.Uint[posix.Ino])
	codec.Slice(c, &m.Writable, codec.Uint[posix.Ino])
	codec.Slice(c, &m.Closed, codec.Uint[posix.Ino])
	codec.Uint(c, &m.OpenSeq)
	m.Report.Code(c)
	c.Bool(&m.Lease)
	codec.Uint(c, &m.After)
	m.Subjects.Code(c)
}

// KeepAliveReply confirms a session renewal. If the leader's Term has changed, the client
// immediately sends another request with its full set of open inodes.
type KeepAliveReply struct {
	StreamReply // has revocations only if the request was for a lease

	// Current says that no other revocation was outstanding. Once the mount has applied them, it may use its cache
	// for LeaseMs milliseconds from when it sent the request.
	Current bool
	LeaseMs uint32

	// Limits covers the client and each user, job and directory it has reported usage for.
	Limits []Limit
	Quotas QuotaState
}

// Code implements [codec.Message].
func (m *KeepAliveReply) Code(c *codec.Coder) {
	m.StreamReply.Code(c)
	c.Bool(&m.Current)
	codec.Uint(c, &m.LeaseMs)
	codec.Messages(c, &m.Limits)
	m.Quotas.Code(c)
}
