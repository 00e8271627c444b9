// Package volume is the inode-level BenchFS client. It routes metadata requests to the Raft leader
// and file data to replication chains, and implements sessions, retries, leases and readahead.
// Package client adds paths and file offsets on top of it, and the FUSE mount uses it directly.
// See DESIGN.md for an overview.
package volume
