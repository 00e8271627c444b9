// Package delegation is the client's side of the write delegation protocol, as a state machine without locks, clocks
// or RPCs. The scripts in testdata show it at work.
//
// # The problem
//
// File data goes straight to the chunk servers, but a file's size and mtime are kept by the metadata leader, and a
// Raft commit for each write would be far too slow. So the leader delegates them. While a session holds a write
// delegation on a file, it keeps track of these attributes itself, and commits them later in a write report. When
// another client needs them, or wants to write, the leader sends a recall. If the session does not respond, the leader
// revokes the delegation: it starts a new generation of the file, makes the chunk servers reject requests of older
// generations ("fences" them), and recovers the size from the chunks.
//
// A delegation that is returned voluntarily is neither fenced nor recovered. The leader believes the last report, and
// the next writer appends at the size that it gave. A write that is missing from that report is therefore lost.
//
// Grants arrive in the responses to concurrent RPCs, and recalls on a separate stream, so they arrive in any order.
// Grant IDs increase, and all that is known about the end of a delegation has the form "all grants up to this ID".
// That also holds for a grant which has yet to arrive.
//
// # Phases
//
//	        grant            stop              the last mutation ends
//	None ---------> Held ----------> Draining ------------------------> Returning
//	 ^              |  |                |                                ^    |
//	 |              |  +----------------|--------------------------------+    |
//	 |              |                   |   stop, no mutation in progress     |
//	 |              +----> Failed <-----+                                     |
//	 |           a mutation ends, its effect uncertain                        |
//	 +------------------------------------------------------------------------+
//	                        the return is committed
//
//	Draining, Returning --- a newer grant ------------------> Held
//	Failed ---------------- a grant of a newer generation --> Held
//
// A grant is stopped by a recall, by the report of the last close, by a truncation, by a fenced request, or by news of
// a power failure.
// A grant that has been overtaken by its own recall skips Held: it leads to Draining, Returning or None, depending on
// how far that recall has come.
//
// # Invariants
//
//  1. A mutation begins only in phase Held, within the grant's limit. Until it ends, the leader gives the delegation
//     to no other client without fencing it first.
//  2. When the leader learns of a return, it has the size of every write that was recorded under the delegation.
//  3. When a recall is acknowledged, the leader has the size of every write that had returned to the application when
//     the recall arrived, unless a revocation has stranded it in the buffer.
//  4. After a mutation with an uncertain effect, no other begins in that generation, and the delegation is not
//     returned without a fence.
//  5. The leader's attributes, after [Delegation.Overlay], include every write of this session.
//  6. A write is buffered only while no other client could miss it. [Verdict] lists the conditions.
//  7. After a power failure, the leader is told of every recorded write that it must verify before it is told that
//     there are no more.
//  8. Each close is reported once, and the last one only when no call uses the file any more.
//
// # Outline
//
// Each method of [Delegation] is an event or a query. The caller serializes them, passes in the time, and performs
// the [Actions] that an event returns.
//
//   - A write calls Begin. If that refuses, it sends Request to the leader and passes the response to Grant. It then
//     either stores its data and calls Record, or calls CheckBuffering and Buffer. It finishes with End.
//   - A report is TakeReport, a commit, and FinishReport. One is in flight at a time.
//   - A recall is BeginRecall, then Advance for each [Step] to perform, then EndRecall.
package delegation
