package client

import (
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Attr holds the attributes of an inode, like struct stat. The Sys method of every fs.FileInfo
// returned by this package returns an *Attr.
type Attr = posix.Attr

// Ino is an inode number.
type Ino = posix.Ino

// Mode holds the file type and permission bits in the format of st_mode. Use the S_IF constants of
// package syscall for the type.
type Mode = posix.Mode

// Time is a timestamp in nanoseconds since the Unix epoch. Its Time method returns a time.Time.
type Time = posix.Time

// Cred is a POSIX identity: a UID, a GID and supplementary Groups.
type Cred = posix.Cred

// Layout is the chunk size (ChunkBytes), replication factor (Replicas) and placement of a file. With
// LocalFirst, the first replica of each chunk is on the host that creates the file, if that host has a
// node with enough space. Pinned.CountChunks() says how many chunks are placed so; [FS.SetLayout] ignores Pinned.
type Layout = placement.Layout

// Stripe is the set of placement groups that a local-first file is pinned to.
type Stripe = placement.Stripe

// Slot is a position of a [Stripe]. It determines the placement group.
type Slot = placement.Slot

// MaxReplicas is the highest replication factor of a [Layout].
const MaxReplicas = placement.MaxReplicas

// AuthFiles holds the paths of credential files: Cert, Key and CA for mutual TLS, or Secret for a
// shared secret.
type AuthFiles = auth.Files

// Usage describes the capacity and utilization of the file system.
type Usage struct {
	Bytes    int64 // raw capacity of all serving targets, before replication
	Free     int64 // raw bytes available on those targets
	Inodes   int64 // inodes in use
	Replicas int   // default replication factor

	Releasable int64 // raw bytes beyond Free that a job's drain frees on demand
	Released   int64 // total size of the files whose data is only outside the cluster
}

// Quota describes the innermost directory quotas on bytes and on files. A limit of 0 means that there is
// none.
type Quota struct {
	Bytes, UsedBytes int64 // file sizes, regardless of replication
	FreeBytes        int64 // for which all enclosing quotas and the targets have room
	Files, UsedFiles int64
}
