// Package release keeps released files readable. The nodes have dropped the data of such a file, so the copy that its
// stub names, at the destination of a drain, may be the only one.
//
// No commit may therefore change a file that a live stub names. [Stubs.Protect] first stashes such a file in the work
// area, and [Stubs.Unstash] returns the stub to a published name once the file has one again.
//
// stubs.go tracks and changes the stubs, stash.go protects their copies, and lost.go replaces a copy that its owner has
// destroyed. Package space decides which files to release, and package round orders these calls with its commits.
package release
