// Package publish changes a directory or an S3 prefix from one state to the next, so that a kill at any point leaves
// one of the two once recovery has run. It needs no cluster.
//
// Neither kind of destination can change several names at once, and its owner and other jobs may use it at any time.
// So a commit is a redo log in a work area, the directory .benchfs at the top:
//
//  1. Prepare puts each new file into a slot in the transaction's own directory. Nothing visible changes, and what can
//     be foreseen to fail does so here.
//  2. Writing the record commits. It lists each path with the version that is expected there.
//  3. Apply keeps the old versions if the job has failed, installs or patches files, removes others, and sets the
//     attributes of directories.
//  4. Finish deletes the transaction's directory.
//
// Recovery repeats 3 and 4 for a transaction that has a record, and deletes one that has none. These invariants make
// that safe:
//
//   - A step has one path, and takes its data from the work area or from that same path. So no step destroys the
//     source of another, and cycles of renames need no care.
//   - A step looks at the destination before it acts, and can tell that it is done: its slot is empty, or the object
//     bears its stamp. So it can be repeated.
//   - A step destroys only the version that it expects. Any other is a [Conflict], and gets another name first. The job
//     owns its files, so an edit between the look and the change is not guarded against.
//   - One rename or request replaces a file, so a name that both states have is never absent.
//   - A transaction has one holder, which is part of its name. A process takes it over by renaming it, without waiting.
//     In a directory, each change but a write has that name in one of its paths, and so fails from then on. In
//     S3 they are conditional requests that follow a check of the name.
//   - A writer begins a transaction and then checks its lock file. A newcomer removes lock files and then lists
//     transactions. So one of them always sees the other.
//
// area.go and record.go define what is stored. dest.go and recover.go lock and recover a destination. plan.go,
// commit.go and apply.go are the protocol, which tree*.go and bucket*.go give its primitives. Old versions are kept by
// previous.go, and removed by kept.go as retain.go decides. full.go opens a destination that has no room.
//
// Undo (undo.go) and saving survivors (survivors.go) are ordinary transactions. nested.go keeps a drain out of
// the destinations of running ones. stash.go keeps files readable while commits change their names.
package publish
