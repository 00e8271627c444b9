// Package store is a time series database with the Prometheus HTTP API: it ingests remote write, text and OTLP, and
// serves PromQL.
//
// It embeds the Prometheus TSDB and query engine. Those are made for one server that scrapes: they may lose recent
// samples in a power loss, have no replicas, and do not bound their memory. Here, senders discard what has been
// acknowledged, nodes fail, and memory and disk belong to a job. Most of this package closes that gap.
//
// # Invariants
//
//   - An acknowledged sample is in the write-ahead log (WAL) or in a block. A segment is deleted only after a durable
//     checkpoint says that its samples are in blocks.
//   - Unless the sender writes to all stores itself, or there is only one, it is also on a second store.
//   - Writes are idempotent, so replay, forwarding and copying all repeat work when in doubt.
//   - A store knows the time range in which it may lack samples, its gap. A result that may be partial says so.
//   - Deleted samples do not return through replay, replication or copying.
//   - A wrong clock deletes nothing; see retentionClock.
//
// # Outline
//
// The ingester reads a write within a memory budget, and converts it to remote write. The database appends it to the
// TSDB's in-memory head, and then logs the request together with the samples that were rejected. The forwarder sends
// that record to the replicas, and the first to take it releases the response.
//
// maintenanceLoop moves the head to immutable blocks and checkpoints the WAL; a write does so early if either has
// outgrown its budget. After a restart, replayWAL rebuilds the head while new writes go only to the WAL.
//
// Every store holds all series. A query passes package admission, and merges the local samples with those of all
// peers. The syncer compares digests of time windows with each peer, and copies what is missing as new blocks.
//
// The locks and their order are described at type database.
package store
