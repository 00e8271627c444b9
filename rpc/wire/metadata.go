package wire

import (
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// Mutate returns the method that sends commands of kind k. All are answered by the metadata leader, and safe to repeat
// within a session.
func Mutate(k command.Kind) Method[command.Entry, command.Result] {
	return Method[command.Entry, command.Result]{ID: 0x0200 + uint16(k), Name: "meta." + k.String(), Idempotent: true}
}

// Methods that ask the metadata leader and change nothing in the log.
var (
	Lookup    = Method[LookupRequest, LookupReply]{ID: 0x0101, Name: "meta.lookup", Idempotent: true}
	ReadDir   = Method[ReadDirRequest, ReadDirReply]{ID: 0x0102, Name: "meta.readdir", Idempotent: true}
	Xattr     = Method[XattrRequest, XattrReply]{ID: 0x0103, Name: "meta.xattr", Idempotent: true}
	StatFS    = Method[Empty, StatFSReply]{ID: 0x0104, Name: "meta.statfs", Idempotent: true}
	KeepAlive = Method[KeepAliveRequest, KeepAliveReply]{ID: 0x0105, Name: "meta.keepalive", Idempotent: true}
)

// Empty is a request or reply without fields.
type Empty struct{}

// Code implements [codec.Message].
func (*Empty) Code(*codec.Coder) {}

// LookupRequest asks for an inode's attributes, and opens it for reading when Open is set.
type LookupRequest struct {
	At       command.At
	NoFollow bool // do not follow a symbolic link at the path's end
	Cred     posix.Cred
	Access   posix.Mode // R, W, X bits (4, 2, 1) that the caller must have, as access(2); 0 = none
	Open     bool       // keeps the inode alive for Session until it says otherwise, even when its last name goes
	Session  uint64     // who asks; 0 = nobody who has anything open or leased
	Cached   bool       // any node may answer, with what its metadata cache holds
	Lease    bool       // Session, which asks for Recalls, would like to keep the answer; At is an inode, or one name in a directory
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
	c.Bool(&m.Lease)
}

// LookupReply describes the inode found. With a lease on a name that does not exist, Attr.Ino is 0.
type LookupReply struct {
	Attr   posix.Attr
	Layout placement.Layout // of a regular file; of a directory what its new files get, zero for the default
	Link   string           // a symbolic link's target
	Lease
}

// Lease says for how many milliseconds, from when the answer was asked for, a session may go by it: it will be told of any change
// before that is answered.
type Lease struct {
	NameMs uint32 // that a name leads to an inode, or to none
	AttrMs uint32 // the attributes
	Term   uint64 // of the leader that gave the lease; it does not go on under another one
}

// Code implements [codec.Message].
func (m *Lease) Code(c *codec.Coder) {
	codec.Uint(c, &m.NameMs)
	codec.Uint(c, &m.AttrMs)
	codec.Uint(c, &m.Term)
}

// Code implements [codec.Message].
func (m *LookupReply) Code(c *codec.Coder) {
	m.Attr.Code(c)
	m.Layout.Code(c)
	c.String(&m.Link)
	m.Lease.Code(c)
}

// ReadDirRequest asks for the entries of a directory whose names sort behind After.
type ReadDirRequest struct {
	Dir     posix.Ino
	Cred    posix.Cred
	After   string
	Limit   int    // entries; the node may return fewer
	Attrs   bool   // attributes too
	Session uint64 // who asks, and would like to keep the answer; 0 = nobody
}

// Code implements [codec.Message].
func (m *ReadDirRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Dir)
	m.Cred.Code(c)
	c.String(&m.After)
	codec.Int(c, &m.Limit)
	c.Bool(&m.Attrs)
	codec.Uint(c, &m.Session)
}

// ReadDirReply is a page of a directory, by name in byte order, without "." and "..".
type ReadDirReply struct {
	Entries []posix.Dirent
	Attrs   []posix.Attr // as many as Entries when asked for
	Parent  posix.Ino    // what ".." names
	End     bool         // no entries follow
	NameMs  uint32       // as in Lease, for all names
	AttrMs  []uint32     // as in Lease, for each of Attrs
	Term    uint64       // as in Lease
}

// Code implements [codec.Message].
func (m *ReadDirReply) Code(c *codec.Coder) {
	codec.Messages(c, &m.Entries)
	codec.Messages(c, &m.Attrs)
	codec.Uint(c, &m.Parent)
	c.Bool(&m.End)
	codec.Uint(c, &m.NameMs)
	codec.Slice(c, &m.AttrMs, codec.Uint[uint32])
	codec.Uint(c, &m.Term)
}

// XattrRequest asks for an extended attribute's value, or for all names when Name is empty.
type XattrRequest struct {
	At       command.At
	NoFollow bool
	Cred     posix.Cred
	Name     string
	Session  uint64 // who asks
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

// StatFSReply tells how full the file system is.
type StatFSReply struct {
	Bytes, Free int64 // over all targets that serve
	Inodes      int64 // in use
	Replicas    int   // the cluster's default
}

// Code implements [codec.Message].
func (m *StatFSReply) Code(c *codec.Coder) {
	codec.Int(c, &m.Bytes)
	codec.Int(c, &m.Free)
	codec.Int(c, &m.Inodes)
	codec.Int(c, &m.Replicas)
}

// KeepAliveRequest renews a session's lease and tells which inodes it holds open for reading beyond those the leader
// knows: all of them when Term is not the leader's, otherwise the changes since the last call.
type KeepAliveRequest struct {
	Session uint64
	Term    uint64 // of the last reply
	Opened  []posix.Ino
	Closed  []posix.Ino
	Uses    []Use // since the last call
	Caches  []CacheUse
}

// CacheUse is what a cache of a client's has done.
type CacheUse struct {
	Name      string
	Max, Used int64
	Numbers   []uint64 // as zones.CacheNumbers has them
}

// Code implements [codec.Message].
func (m *CacheUse) Code(c *codec.Coder) {
	c.String(&m.Name)
	codec.Int(c, &m.Max)
	codec.Int(c, &m.Used)
	codec.Slice(c, &m.Numbers, codec.Uint[uint64])
}

// Use is what a client did for a user, a job, or below a directory.
type Use struct {
	Filter, Name string
	Numbers      []uint64 // as zones.Counts gives them
}

// Code implements [codec.Message].
func (m *Use) Code(c *codec.Coder) {
	c.String(&m.Filter)
	c.String(&m.Name)
	codec.Slice(c, &m.Numbers, codec.Uint[uint64])
}

// Limit is what a client may do for a user, a job, below a directory, or for all of them, when the filter is client and has no name.
type Limit struct {
	Filter, Name    string
	Bytes, Requests uint64 // per second; 0 = any number
	Quota           bool   // what the user holds has a limit
	Full            bool   // a quota is reached: no file may grow, and a job or a client may write nothing
}

// Code implements [codec.Message].
func (m *Limit) Code(c *codec.Coder) {
	c.String(&m.Filter)
	c.String(&m.Name)
	codec.Uint(c, &m.Bytes)
	codec.Uint(c, &m.Requests)
	c.Bool(&m.Quota)
	c.Bool(&m.Full)
}

// Code implements [codec.Message].
func (m *KeepAliveRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Session)
	codec.Uint(c, &m.Term)
	codec.Slice(c, &m.Opened, codec.Uint[posix.Ino])
	codec.Slice(c, &m.Closed, codec.Uint[posix.Ino])
	codec.Messages(c, &m.Uses)
	codec.Messages(c, &m.Caches)
}

// KeepAliveReply renews the lease for TTL. Term is the leader's: when it is new, the client calls again at once with all
// it has open.
type KeepAliveReply struct {
	Term  uint64
	TTLMs uint32          // milliseconds the session lives without another call
	Epoch placement.Epoch // of the newest cluster map
	// Limits are those of the client, and of what it has told uses of.
	Limits []Limit
}

// Code implements [codec.Message].
func (m *KeepAliveReply) Code(c *codec.Coder) {
	codec.Uint(c, &m.Term)
	codec.Uint(c, &m.TTLMs)
	codec.Uint(c, &m.Epoch)
	codec.Messages(c, &m.Limits)
}
