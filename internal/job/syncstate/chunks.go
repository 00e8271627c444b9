package syncstate

import "github.com/benchfs/benchfs/internal/job/manifest"

// Chunks is [manifest.Chunks].
type Chunks = manifest.Chunks
