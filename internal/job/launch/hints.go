package launch

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log"
	"path"
	"slices"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/hint"
	"github.com/benchfs/benchfs/internal/job/jobreport"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/stage"
)

// printPaths says where the command finds each location.
func (j *Job) printPaths(logger *log.Logger) {
	if j.Mount == "" || len(j.Command) == 0 {
		return
	}
	logger.Printf("mounted at %s ($BENCHFS_MOUNT)", j.Mount)
	describe := func(spec stage.Spec, relation string) {
		logger.Printf("  %s %s %s", path.Join(j.Mount, spec.Path), relation, spec.External)
	}
	for _, spec := range j.Attach {
		describe(spec, "shows")
	}
	for _, spec := range j.StageIn {
		describe(spec, "has a copy of")
	}
	for _, spec := range j.StageOut {
		if spec.Drain {
			describe(spec, "is drained to")
		} else {
			describe(spec, "will be copied to")
		}
	}
}

// printAbsentOutputs names the paths of --stage-out that the command has to create. The job does not create them: a
// path may become a file or the target of a rename, and a mistyped one must fail the job, which keeps the results.
func (j *Job) printAbsentOutputs(ctx context.Context, g *group) {
	if len(j.Command) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, control.PingTimeout) // a hint is not worth waiting for a cluster that hangs
	defer cancel()
	for _, spec := range j.StageOut {
		if spec.Drain {
			continue
		}
		if _, err := g.client.WithContext(ctx).Lstat(spec.Path); errors.Is(err, fs.ErrNotExist) {
			g.log.Printf("the command must create %s, which --stage-out copies", path.Join(j.Mount, spec.Path))
		}
	}
}

// explainMissingCommand adds a hint to err if the command's program may be among the job's data.
func (j *Job) explainMissingCommand(err error) error {
	hasProgram := func(s stage.Spec) bool { return s.Path != "/" && filetree.Contains(s.Path, j.Command[0]) }
	if j.Mount == "" || !slices.ContainsFunc(slices.Concat(j.Attach, j.StageIn, j.StageOut), hasProgram) {
		return err
	}
	return fmt.Errorf("%w\nhint: that is outside the mount; did you mean %s?",
		err, filetree.Quote(path.Join(j.Mount, j.Command[0])))
}

// listHints explains the outcome of a command that seems to have missed the mount. It follows the last round.
func (j *Job) listHints(ctx context.Context, o *outputs, record jobreport.Job) []string {
	// A command that was killed may not have reached its data yet.
	if j.Mount == "" || len(j.Command) == 0 || record.ExitCode > process.ExitSignalBase {
		return nil
	}

	// A fault of a node or source explains a failure better, and the counters miss the reads that it has hit.
	if record.ExitCode != 0 && (o.g.events.Load() > 0 || o.g.sourceErrors.hasAny()) {
		return nil
	}

	ended := hint.Job{Mount: j.Mount, Command: j.Command, Start: record.Start}
	for i, spec := range j.Attach {
		wasRead := record.Attached[i].ServedBytes > 0
		ended.Dirs = append(ended.Dirs, hint.Dir{Spec: spec, IsAttached: true, WasUsed: wasRead})
	}
	for _, spec := range j.StageIn {
		ended.Dirs = append(ended.Dirs, hint.Dir{Spec: spec})
	}
	for i, spec := range j.StageOut {
		d := hint.Dir{Spec: spec}
		if spec.Drain {
			d.WasUsed, d.IsEmpty = o.engine.InspectDrain(i)
		}
		ended.Dirs = append(ended.Dirs, d)
	}

	if record.ExitCode != 0 {
		return ended.ExplainFailure()
	}
	hints := ended.ExplainSuccess()
	if len(hints) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, control.PingTimeout) // a hint is not worth waiting for a cluster that hangs
	defer cancel()
	return append(hints, ended.DescribeDiscarded(o.g.client.WithContext(ctx).ReadDir)...)
}
