// Package oldstage serves stage-out and the drain until both are based on cuts.
package oldstage

import (
	"github.com/benchfs/benchfs/internal/job/stage"
	newtransfer "github.com/benchfs/benchfs/internal/job/transfer"
)

const s3Scheme = "s3://"

// These have moved.
type (
	Spec     = stage.Spec
	JobPaths = stage.JobPaths
	Progress = newtransfer.Progress
)
