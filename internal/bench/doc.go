// Package bench benchmarks a BenchFS cluster through the client library, or any file system through
// a directory. Several processes generate the load concurrently, and every byte read is verified.
// Results are reported relative to hardware limits measured in the same run.
//
// A wrong figure is worse than none, so a run gives no report if data differs, an operation is missing, fewer
// replicas are stored than the layout says, or a node fails or restarts.
//
// The calling process coordinates. The clients are separate processes, possibly on other hosts, so that each has its
// own session and caches, as the ranks of a job do. They exchange JSON lines on standard input and output:
//
//  1. The coordinator sends a [Location]. The client connects and reports that it is ready.
//  2. For each phase, the coordinator sends a [Job]. The client opens its file, if any, and reports that it is ready.
//  3. When all are ready, the coordinator sends the start signal. Each client reports progress and then its result.
//  4. The end of its input tells a client to exit.
//
// Each client times itself, so the hosts' clocks need not agree. File content is a function of the seed, the file and
// the offset, so any client can verify what another has written.
package bench
