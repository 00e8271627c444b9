// Package plan decides what a round of a drain has to change at a destination. It has no I/O, locks or clocks.
//
// A snapshot reports only what has changed since the previous snapshot, but not every snapshot is published, and a
// successor starts with a destination that it has not written. So the differences are not passed on. They keep a [Tree]
// up to date, a replica of the names and attributes in BenchFS. A [Planner] has the manifest of one destination, and
// compares it with a directory of the tree.
//
// Comparing everything would make each round cost as much as the first. A planner therefore marks paths, and maintains
// this invariant: wherever the tree and the manifest differ, the path is marked, or is below one that is marked as a
// whole. A superfluous mark costs only a comparison. The one exception is [Planner.Omit].
//
// A round is [Tree.Apply], [Planner.Note] and [Planner.Plan], followed by [Planner.Commit] if the [Change] has been
// published. A round that is abandoned needs no cleanup.
//
// The manifest knows which inode each file is a copy of. That turns a rename, link or chmod into an operation on a file
// that the destination already has, and lets [File.FindPatches] reduce a large file to its changed chunks.
//
// [StageOut] runs the same comparison once, and ignores the removals. [Between] runs it on two lists of entries.
//
// Paths are relative to the drained directory, which is ".".
package plan
