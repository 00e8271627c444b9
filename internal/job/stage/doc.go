// Package stage brings a job's data from a directory or S3 into BenchFS, and defines the [Spec] by which users name the
// two sides of any transfer.
//
// There are three ways in, which differ in what they promise:
//
//   - [Run] copies a user's tree so that it works in its new place. It adapts symlinks, leaves out the job's own files,
//     and records what it has copied, so that a stage-out to the same place can recognize the owner's edits.
//   - [Restore] copies the destination of a drain exactly as the previous job had it, and interprets nothing.
//   - A [Source] gives an attached tree random access to what Run would copy, and to nothing else.
//
// None of them leaves a change in the source. Run and Restore fail if the source changes meanwhile, never leave a
// partial file under its name, and continue where they stopped when they are repeated.
//
// spec.go parses and checks locations, and route.go turns one into what workers need. import.go is the common part of
// two policies for a [transfer.Walker], which are in stagein.go and restore.go. source.go serves attached trees.
package stage
