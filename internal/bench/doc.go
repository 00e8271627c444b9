// Package bench measures file systems: a BenchFS cluster through its client library, or any directory. Several processes do the
// same work at the same time, every byte that is read is verified, and each figure stands beside what the machine itself can do.
package bench
