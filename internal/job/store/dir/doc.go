// Package dir implements [store.Store] for a directory, in a local file system or in BenchFS.
//
// tree.go lists and reads, and version.go decides whether a file is still the one that was listed. write.go copies
// files, and output.go creates and names each one. fs.go confines a tree to its top, unlock.go gives temporary access
// to what its mode forbids, and check.go finds out what a file system can keep.
package dir
