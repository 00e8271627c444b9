package stage

import (
	"context"
	"errors"
	"io/fs"
	"path"
	"sync"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/transfer"
)

// The reasons to leave out an entry that has a valid name.
var (
	errSpecial  = errors.New("a socket, FIFO or device")
	errSkipped  = errors.New("rclone skips it, as it does symbolic links and special files")
	errTemp     = errors.New("the partial file of another transfer")
	errWorkArea = errors.New("the work area of a drain or stage-out")
	errJobFile  = errors.New("one of the job's own files")
)

// checkShown returns why attach, stage-in or restore leaves out an entry of its source, or nil.
func checkShown(ctx context.Context, r *transfer.Route, src store.Store, e store.Entry) error {
	switch {
	case e.Mode&fs.ModeDevice != 0: // only root can create one
		return errSpecial
	case r.Drained: // a job gets back all that it had
		return nil
	case e.Mode&fs.ModeIrregular != 0 && r.Source.IsS3():
		return errSkipped
	case e.IsSpecial():
		return errSpecial
	case store.IsTemp(e.Path):
		return errTemp
	case e.Mode.IsDir() && e.Name() == store.WorkDir:
		// When in doubt, a directory is the user's.
		if _, err := src.Stat(ctx, path.Join(path.Dir(e.Path), store.WorkDirTag)); err == nil {
			return errWorkArea
		}
	}
	return nil
}

// admit reports whether checkShown accepts an entry, and otherwise names it in tally.
func admit(ctx context.Context, r *transfer.Route, src store.Store, e store.Entry, tally *transfer.Tally) bool {
	reason := checkShown(ctx, r, src, e)
	if reason == nil {
		return true
	}

	tally.AddOmission(e.Path, reason)
	if reason == errSpecial {
		tally.Update(func(p *transfer.Progress) { p.Special++ })
	}
	return false
}

// omissions holds the paths that a [Source] has named as left out.
type omissions struct {
	mu    sync.Mutex
	named map[error]map[string]bool // by reason, so that many of one kind do not hide another
}

// warnOmitted names an entry once, however often it is listed.
func (s *Source) warnOmitted(name string, reason error) {
	o := &s.omissions
	o.mu.Lock()
	defer o.mu.Unlock()

	if s.Warn == nil || o.named[reason][name] || len(o.named[reason]) == maxFailuresListed {
		return
	}
	if o.named[reason] == nil {
		o.named[reason] = map[string]bool{}
	}
	o.named[reason][name] = true

	line := "attach leaves out " + s.quotePath(name) + ": " + reason.Error()
	if len(o.named[reason]) == maxFailuresListed {
		line += "; there may be more like it"
	}
	s.Warn(line)
}
