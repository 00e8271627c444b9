package manifest

import "github.com/benchfs/benchfs/internal/model/blocksum"

// Sums has the checksum of each block of a file. It is empty if they are not known, as for a large file that no job has
// written.
type Sums = blocksum.Sums
