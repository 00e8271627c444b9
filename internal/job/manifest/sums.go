package manifest

// Sums has the checksum of each block of a file, in order. It is nil if the checksums are not known, as for a file that
// no job has written. A Sums is never changed, so entries can share one.
type Sums []uint64
