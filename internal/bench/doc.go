// Package bench benchmarks a BenchFS cluster through the client library, or any file system through
// a directory. Several processes generate the load concurrently, and every byte read is verified.
// Results are reported relative to hardware limits measured in the same run.
package bench
