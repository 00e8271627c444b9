// Package stage brings a job's data from a directory or S3 into BenchFS, and defines the [Spec] by which users name the
// two sides of any transfer.
//
// There are three ways in, which differ in what they promise:
//
//   - [Run] copies a user's tree so that it works in its new place. It adapts symlinks, leaves out the job's own files,
//     and records what it has copied, so that a stage-out to the same place can recognize the owner's edits.
//   - [Restore] shows the destination of a drain exactly as the previous job had it, and interprets nothing. It brings
//     back only names and attributes, and the data stays there until it is needed.
//   - A [Source] gives an attached tree random access to what Run would copy, and to nothing else.
//
// None of them leaves a change in the source. Run fails if the source changes meanwhile, never leaves a partial file
// under its name, and continues where it stopped when it is repeated.
//
// spec.go parses and checks locations, and route.go turns one into what workers need. stagein.go is a policy for a
// [transfer.Walker]. survey.go lists a destination for restore.go. source.go serves attached trees, and with
// destination.go the data of released files.
package stage
