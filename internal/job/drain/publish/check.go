package publish

import (
	"context"
	"errors"

	"github.com/benchfs/benchfs/internal/job/store"
)

// CheckStorage runs [store.Store.Check] in the staging directory, where it disturbs no results and a kill leaves
// nothing for good. Later commits do not attempt what the file system cannot keep. A bucket has no limits.
func (d *Dest) CheckStorage(ctx context.Context) (store.Limits, error) {
	tr, ok := d.backend.(*tree)
	if !ok {
		return 0, nil
	}

	var err error
	tr.limits, err = tr.store.Check(ctx, d.StagingDir())
	if errors.Is(err, store.ErrStaleCache) && !d.lockFile.job.isDrain() {
		err = nil // no job resumes from a stage-out
	}
	return tr.limits, err
}
