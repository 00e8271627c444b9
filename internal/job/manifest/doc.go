// Package manifest records what a destination holds: each file and directory, with its attributes and checksums.
//
// The manifest is stored in the destination's work area as a [Log], to which each commit adds its [Change]. While a job
// runs, it says which files are that job's. Between jobs the user may change anything, so the next job believes an
// entry only as far as the storage still shows what it showed when the entry was made; see [Reconcile].
package manifest
