// Package attach shows a directory or S3 prefix in BenchFS without copying it first.
//
// The nodes cache the source, but cannot read it: a daemon may run as another user, and lacks the user's credentials.
// This package is the part that runs with the user's rights:
//
//  1. [Plan] checks the source and makes up a secret. Its hash is the attachment's ID.
//  2. [Attachment.Publish] creates an empty directory that has the ID in an attribute. Mounts serve all below it from
//     blobs (listings, entries and chunks), which they request from the nodes.
//  3. A [Fetcher] polls each node for the blobs that it lacks, reads them from the source and delivers them. Because it
//     polls, it needs no open port. The secret proves that it may deliver.
//  4. A [Fill] requests blobs ahead of the readers.
//
// The same fetchers serve released files: those of a writable attachment, whose names the leader imports, and those at
// a drain's destination, which has no directory ([PlanDestination]).
//
// A fetcher keeps nothing that must survive it, since a node assigns an undelivered blob again. A chunk's key includes
// the version of its file, so no delivery invalidates another. See docs/decisions/0044-attach.md.
package attach
