// Package drain keeps the destinations of a job up to date while its command runs.
//
// # The problem
//
// A job can be killed at any moment, and the next one must find what its directory held at one instant. Package round
// takes a destination from one such state to another, and package timing says when. This package is the loop around
// the two, with all that needs a clock: observing, retrying, serving [Wait], and telling the user of trouble.
//
// # Invariants
//
//   - Nothing here touches a destination except through a whole round, so no mistake in timing can leave it with a
//     state that the job has not had.
//   - A waiter succeeds only after the commit of a snapshot that was taken after its request.
//   - A drain that does not advance says why, even if it hangs in a system call.
//
// # Outline
//
// [Drainer.Run] has one goroutine for the rounds. Five others observe the job, exchange messages with waiters, release
// files as package space advises, drop the stashed copies that are no longer needed, and warn. They are separate
// because each can hang on something that the others must outlive: a mount, the leader or the destination.
//
// The last round is not made here, but by [round.Engine.Finish] once the job's mounts have been finalized.
package drain
