// Package round takes the state of a job's directories at one instant to their destinations. A drain does that again

// and again while the job runs. Stage-out is the last round. When to start a round is the caller's decision.
//
// A round has three steps, and may be abandoned after any of them:
//
//  1. TakeSnapshot fixes the state, and plans what each destination needs. The cluster then holds the files to be
//     copied.
//  2. Stage copies their data into each destination's work area, where no reader sees it, and ends the snapshot.
//  3. Commit publishes at all destinations, in one transaction.
//
// These invariants make failures simple:
//
//   - Only a commit changes what a destination shows. One whose outcome is open is completed before
//     anything else happens.
//   - The name of staged data says which bytes it has. So it is valid for any later round or successor that wants that
//     name, and garbage otherwise.
//   - Each commit of a drain updates the manifest at its destination. A successor can thus always distinguish the job's
//     files from their owner's.
//   - A state with lost data is never committed. The last round saves what survives in a separate directory.
//     The exception is a released file whose copy its owner has destroyed, which is named and left out.
//   - No commit changes a file that a live stub names. A commit first stashes such a file in the work area,
//     and the stub returns to a published name once the file has one again.
//
// engine.go has what lasts from round to round, and restore.go its initial state. round.go, stage.go and commit.go are
// the three steps, and part.go has their state for one destination. Package plan decides what a drain (drainplan.go) or
// a plain stage-out (stageout.go) changes; the latter first follows symlinks (source.go). finish.go is the last round,
// and outcome.go reports how that has ended. losses.go decides whether a state is whole, and recopy.go brings back what
// has vanished from a destination by the end.
// release.go calls package release between the steps, and lostcopy.go plans the released files.
package round
