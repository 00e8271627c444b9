// Package drainoracle tests the contract of 'benchfs run --drain' from outside, with the real binaries on three hosts.
//
// However a job ends, its destination must hold what the drained directory held at one instant. Looking at that
// directory would flush the mounts' write-back and hide the bugs, so the oracle computes its states instead:
//
//   - Up to eight random programs per mount choose system calls (program.go), which the threads of a process on each
//     host execute (executor.go). The programs and their history live in the test process, where no fault reaches them
//     and one clock times all calls.
//   - Calls that overlap in time commute, because a program first claims the paths and files that it will use.
//   - A state of the history (model.go) thus consists of all calls that had returned at some instant, and any of those
//     in progress. A call that failed stays in progress for ever. Such a state is closed under causality, whether a
//     message between programs or a file carried it.
//   - Each sample of the destination must equal one of those states, and include all that preceded the last successful
//     'benchfs drain wait' (check.go). The only other files allowed are the owner's edits, and none may be missing.
//   - Each read must return what its file held after all calls that had returned (read.go).
//   - A reader at the destination must find each name that all those states have, at its first attempt. It keeps a log
//     open there, and must get all that is appended to it (reader.go).
//
// The disks are small and mostly full, so the drain keeps releasing the files that the programs use (space.go).
//
// A seed selects a job's options, faults and end (plan.go). Consecutive jobs share a destination, which is sampled
// while a job runs (job.go), after 'benchfs drain recover', and when the next job starts, whose mount must then show
// exactly the same (run.go). A seed repeats the plan, but not its timing.
package drainoracle
