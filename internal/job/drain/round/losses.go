package round

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"syscall"

	"github.com/dustin/go-humanize/english"

	"github.com/benchfs/benchfs/internal/job/baseline"
	"github.com/benchfs/benchfs/internal/job/drain/plan"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/cut"
)

// MountLosses is what the job's live mounts know to have lost. They may report the same again and again.
type MountLosses struct {
	Failed []posix.Ino // files whose close or fsync has failed, and that have not been rewritten since
	Other  []string    // a sentence for each other loss
}

// LossError means that a round was not committed, because its state is not whole.
type LossError struct {
	Reasons []string     // why acknowledged changes may be lost
	Missing MissingError // the files that are affected, as far as they are known
}

// Error returns one line, which says what to do.
func (e *LossError) Error() string {
	clauses := slices.Clone(e.Reasons)
	if len(e.Missing) > 0 {
		clauses = append(clauses, e.Missing[0].String())
	}
	if more := len(e.Missing) - 1; more > 0 {
		clauses = append(clauses, english.Plural(more, "more file is", "more files are")+" affected")
	}

	text := strings.Join(clauses, "; ") + ". The destination keeps its last whole state until "
	if len(e.Reasons) > 0 {
		return text + "'benchfs drain wait --force' accepts the loss"
	}
	return text + "all files can be copied, or the job removes or replaces those"
}

// doubt is a path at the destination that keeps a state from being whole, although no copy has failed.
type doubt struct {
	path string
	err  error
}

var (
	errFlushFailed = errors.New("incomplete, since a close or fsync has failed")
	errUnchecked   = errors.New("may be incomplete, since its nodes could not confirm its last writes")
)

// AcceptLosses lets the drains continue with a state that may have lost changes, and gives up on mounts that are
// silent. Files that cannot be copied still prevent a commit.
func (e *Engine) AcceptLosses(ctx context.Context) error {
	// Which of the mounts' failed files are in the trees is known only from the next cut.
	e.accepting = true
	return cut.AcceptLosses(ctx, e.volume)
}

// findLosses collects the evidence that the cut lacks changes which programs have seen succeed.
func (r *Round) findLosses(ctx context.Context) error {
	e := r.engine
	err := e.queryMounts(ctx)

	r.reasons = append(r.reasons, e.losses.Other...)
	for _, ino := range slices.Sorted(maps.Keys(e.losses.Failed)) {
		r.addDoubt(ino, errFlushFailed)
	}
	for _, s := range r.cut.Suspects {
		reason := "a node was lost while files were being written"
		if s.Client == "" {
			r.mayRecover = true
			r.addDoubt(s.Ino, errUnchecked)
		} else {
			reason = "the mount " + s.Client + " was lost while it had changes"
			r.addDoubt(s.Ino, fmt.Errorf("may lack the last changes of %s", s.Client))
		}
		if !slices.Contains(r.reasons, reason) {
			r.reasons = append(r.reasons, reason)
		}
	}
	return err
}

// queryMounts brings e.losses up to date with the tree and with what the mounts report.
func (e *Engine) queryMounts(ctx context.Context) (err error) {
	var reported MountLosses
	if e.options.MountLosses != nil {
		reported, err = e.options.MountLosses(ctx)
		if err != nil {
			return fmt.Errorf("check the mounts for failed writes: %w", err)
		}
	}

	e.losses.update(reported, &e.tree)
	if e.accepting {
		e.losses.accept()
		e.accepting = false
	}
	if e.options.Job == "" {
		return nil
	}

	err = e.losses.save(e.fsys.WithContext(ctx))
	if baseline.IsPermanent(err) {
		e.warnOnce("losses", fmt.Sprintf("%v; a takeover or a resume may publish incomplete files", err))
		return nil
	}
	return err
}

func (r *Round) addDoubt(ino posix.Ino, err error) {
	for _, p := range r.parts {
		var paths []string
		if p.merge != nil {
			paths = p.merge.source.listPaths(ino)
		} else {
			paths = p.mirror.ListPaths(ino)
		}
		for _, path := range paths {
			p.doubts = append(p.doubts, doubt{store.Escape(path), err})
		}
	}
}

// listProblems returns each path that keeps the state from being whole, once.
func (p *part) listProblems() (problems []doubt) {
	for _, f := range p.files {
		for _, name := range f.Names {
			if f.err != nil {
				problems = append(problems, doubt{name.Path, f.err})
			}
		}
	}
	problems = append(problems, p.doubts...)

	slices.SortStableFunc(problems, func(a, b doubt) int { return strings.Compare(a.path, b.path) })
	return slices.CompactFunc(problems, func(a, b doubt) bool { return a.path == b.path })
}

func (p *part) listMissing() (missing MissingError) {
	for _, problem := range p.listProblems() {
		missing = append(missing, Missing{Path: p.formatPath(problem.path), Err: problem.err})
	}
	return missing
}

// describeLoss returns nil if the state is whole, as far as is known by now.
func (r *Round) describeLoss() *LossError {
	loss := &LossError{Reasons: r.reasons}
	for _, p := range r.parts {
		loss.Missing = append(loss.Missing, p.listMissing()...)
	}
	if len(loss.Reasons)+len(loss.Missing) == 0 {
		return nil
	}
	return loss
}

// lossXattr is the attribute of the root that holds the lossRecord.
const lossXattr = posix.XattrBaselinePrefix + "losses"

// lossRecord remembers what mounts have reported. It is stored in the cluster, because they may be dead by the time
// that a successor decides whether to publish.
type lossRecord struct {
	Failed         map[posix.Ino]uint64 `json:",omitempty"` // the data version that is incomplete
	Other          []string             `json:",omitempty"`
	AcceptedFailed map[posix.Ino]uint64 `json:",omitempty"`
	AcceptedOther  []string             `json:",omitempty"`

	stored []byte
}

func (l *lossRecord) update(reported MountLosses, tree *plan.Tree) {
	// A file that is no longer reported may have been rewritten, or its mount may have died. Only new data clears it.
	failed := map[posix.Ino]uint64{}
	for ino, version := range l.Failed {
		if n := tree.Find(ino); n == nil || n.Attr.DataVersion == version {
			failed[ino] = version
		}
	}

	// An acceptance ends with the report, so that the file's next failure counts again.
	accepted := map[posix.Ino]uint64{}
	for _, ino := range reported.Failed {
		if version, ok := l.AcceptedFailed[ino]; ok {
			accepted[ino] = version
		} else if n := tree.Find(ino); n != nil {
			failed[ino] = n.Attr.DataVersion
		}
	}
	l.Failed = failed
	l.AcceptedFailed = accepted

	for _, text := range reported.Other {
		if !slices.Contains(l.Other, text) && !slices.Contains(l.AcceptedOther, text) {
			l.Other = append(l.Other, text)
		}
	}
}

func (l *lossRecord) accept() {
	maps.Copy(l.AcceptedFailed, l.Failed)
	l.AcceptedOther = append(l.AcceptedOther, l.Other...)
	l.Failed = nil
	l.Other = nil
}

func (l *lossRecord) load(fsys baseline.FS) (err error) {
	l.stored, err = fsys.Getxattr("/", lossXattr)
	if errors.Is(err, syscall.ENODATA) {
		l.stored = []byte("{}")
	} else if err != nil {
		return fmt.Errorf("read the record of failed writes: %w", err)
	}
	return json.Unmarshal(l.stored, l)
}

func (l *lossRecord) save(fsys baseline.FS) error {
	data, err := json.Marshal(l)
	if len(data) > posix.XattrSizeMax {
		data, err = json.Marshal(lossRecord{Other: []string{"more writes have failed than could be recorded"}})
	}
	if err != nil || bytes.Equal(data, l.stored) {
		return err
	}

	if err := fsys.Setxattr("/", lossXattr, data, 0); err != nil {
		return fmt.Errorf("record the failed writes: %w", err)
	}
	l.stored = data
	return nil
}
