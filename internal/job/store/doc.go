// Package store defines one side of a copy. Package dir implements it for a directory, package s3 for a prefix in S3,
// and package access opens whichever an address names.
//
// A copy can be killed at any time, its source can change while it is read, its parts can be written by different
// hosts, and storage can lose a write that it has acknowledged. Both kinds of [Store] therefore ensure the following,
// unless [Options.Unverified] trades some of it for the speed of cp:
//
//   - A read returns the bytes of the version that was listed, or [ErrChanged].
//   - A file gets its name only when it is complete, has its attributes and has been checked against a checksum.
//   - Nothing is written outside a store that was opened from a [Location], whatever symlinks appear in it.
//
// A small file is copied with one call of CopyFile. A large one takes Begin, then CopyRange for each range, on any host
// and in any order, and then Commit. What an interrupted copy leaves behind is a temporary file or a multipart upload,
// which a later Begin can continue.
//
// store.go has the interfaces, entry.go their vocabulary, and address.go and location.go say where a store is. names.go
// defines the names that BenchFS reserves at a destination. conformance_test.go tests both kinds against this contract.
// A store decides neither what to copy nor where the work runs.
//
// How keys become entries, and what that costs, is in docs/decisions/0054-one-reading-of-a-source.md.
package store
