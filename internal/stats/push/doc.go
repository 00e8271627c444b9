// Package push sends metrics to the cluster's metrics stores using Prometheus remote write.
//
// Metrics matter most while nodes fail, which is also when a store may be unreachable. A [Pusher] therefore separates
// sampling from sending. It appends each batch to a spool on disk, from which a [wal.Follower] delivers it to every
// store, in order and at least once. A batch is deleted when all stores have accepted or rejected it, or when the spool
// is full. Stores ignore duplicates, so nothing needs to be synced with the delivery.
//
// A [Sender] decides which failures are retried. A [SharedSpool] serves commands that exit too soon to retry.
package push
