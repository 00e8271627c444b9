package launch

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/attach"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/launch/nodedir"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store"
)

// checkArguments verifies all paths of a job whose data will be in dirs, and fills j.sources. It creates the
// destinations last, so that only a mistake in a later destination can leave an earlier one behind.
func (j *Job) checkArguments(ctx context.Context, dirs ...string) error {
	for _, dir := range dirs {
		if isInside(j.Mount, dir) {
			return fmt.Errorf("the mount would hide the job's data in %s; choose another --mount or --scratch", dir)
		}
	}
	if isInside(j.Mount, ".") {
		// A working directory keeps referring to what was there before the mount. The command's relative paths
		// would thus bypass BenchFS, and its output would not be staged out.
		return fmt.Errorf("the working directory would stay beneath the mount at %s; start the job elsewhere, "+
			"and let its command change to $BENCHFS_MOUNT", j.Mount)
	}
	if dir := findJobTempDir(os.Getenv); j.Mount != "" && isInside(dir, j.Mount) {
		// The scheduler may kill all processes at once, and none would be left to unmount.
		return fmt.Errorf("if the job were killed, its dead mount at %s would keep the scheduler from removing "+
			"$TMPDIR; choose a mount point elsewhere, such as --mount /tmp/$USER-fs", j.Mount)
	}

	// First come the checks that only look at local paths. A destination inside the mount or the scratch directory
	// would be written successfully, and then vanish with the job.
	specs := slices.Concat(j.StageIn, j.StageOut)
	for _, spec := range slices.Concat(specs, j.Attach) {
		if err := j.checkLocation(spec, dirs); err != nil {
			return fmt.Errorf("cannot stage %s: %w", filetree.Quote(spec.String()), err)
		}
		if hint := spec.SuggestLiteral(); hint != "" {
			fmt.Fprintln(j.Log, "benchfs: hint:", hint)
		}
	}
	if err := j.checkReport(dirs); err != nil {
		return fmt.Errorf("write report %s: %w", j.Report, err)
	}
	if err := j.checkOverlaps(ctx); err != nil {
		return err
	}

	warn := func(line string) { fmt.Fprintln(j.Log, "benchfs:", line) }

	// The rest contacts the sources and destinations, which may take a while.
	// Planning an attachment also checks its source, so it needs no stage.Check. provideData uses the result later.
	for _, spec := range j.Attach {
		a, err := attach.Plan(ctx, spec)
		if err != nil {
			return err
		}
		a.Source.WarnOfHiddenObjects(ctx, warn)
		j.sources = append(j.sources, a)
	}

	// stage.Check creates a missing destination. specs has the sources first, so a mistyped one fails before that.
	for _, spec := range specs {
		if spec.Drain && spec.Out && !spec.IsS3() {
			j.newDirs = append(j.newDirs, listMissingDirs(spec.External)...)
		}
		if err := checkSpec(ctx, spec, warn); err != nil {
			return err
		}
	}
	return nil
}

// checkSpec is [stage.Check], and also tries the storage of a plain stage-out to a directory. That gets its work area
// only after the command, when it would be too late to refuse the job.
func checkSpec(ctx context.Context, spec stage.Spec, warn func(string)) error {
	err := stage.Check(ctx, spec, warn)
	if err != nil || !spec.Out || spec.Drain || spec.IsS3() {
		return err
	}

	limits, err := publish.CheckDirectory(ctx, spec.External)
	if err == nil && limits != 0 {
		warn(filetree.Quote(spec.External) + ": " + limits.String())
	}
	return spec.AddHint(spec.WrapError(err))
}

// listMissingDirs returns the directories that [os.MkdirAll] would create for an absolute path, parents first.
func listMissingDirs(dir string) []string {
	if _, err := os.Lstat(dir); !errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return append(listMissingDirs(filepath.Dir(dir)), dir)
}

// removeNewDirs is for a job that is refused inside the destination of another, where its directories would pass for
// results of that job.
func (j *Job) removeNewDirs() {
	for _, dir := range slices.Backward(j.newDirs) {
		_ = unix.Rmdir(dir) // this fails if another job or the user has put something there meanwhile
	}
}

// checkOverlaps refuses locations that would get in each other's way.
func (j *Job) checkOverlaps(ctx context.Context) error {
	// The attachments come first, so an index below len(j.Attach) identifies one.
	all := slices.Concat(j.Attach, j.StageIn, j.StageOut)
	realPaths := make([]string, len(all))
	for i, spec := range all {
		location, err := store.Resolve(ctx, spec.External)
		if err != nil {
			return fmt.Errorf("invalid location %s: %w", filetree.Quote(spec.External), err)
		}
		realPaths[i] = location.RealPath()
	}

	for i, a := range all {
		for k, b := range all {
			nested := filetree.Contains(realPaths[i], realPaths[k]) ||
				!a.IsS3() && filetree.Contains(a.External, b.External)
			switch {
			case i == k:
			case i < len(j.Attach) && filetree.Contains(a.Path, b.Path):
				return fmt.Errorf("%s is attached, and takes no other location; choose another directory for %s",
					filetree.Quote(a.Path), filetree.Quote(b.External))
			// A drain removes from its destination what the job has removed, and restores all that it finds there.
			// It would do so with the other transfer's files too.
			case nested && a.Drain && (b.Out || k < len(j.Attach)):
				return fmt.Errorf("a drain needs a destination of its own, but %s overlaps %s",
					filetree.Quote(a.External), filetree.Quote(b.External))
			}
		}
	}
	return nil
}

// checkRendezvous refuses a directory in which the rendezvous file would become part of the job's data.
func (j *Job) checkRendezvous() error {
	dir := j.Rank.Directory()
	if dir == "" {
		return nil
	}
	for _, spec := range slices.Concat(j.Attach, j.StageIn, j.StageOut) {
		if !spec.IsS3() && isInside(spec.External, dir) {
			return fmt.Errorf("--rendezvous %s is within %s, so the file that admits instances would appear "+
				"among its data; choose a directory outside all sources and destinations",
				filetree.Quote(dir), filetree.Quote(spec.External))
		}
	}
	return nil
}

// isInside reports whether a local path is dir or below it, whatever symlinks lead to them. dir may be empty.
func isInside(dir, name string) bool {
	name, err := filepath.Abs(name)
	return dir != "" && err == nil && filetree.Contains(filetree.RealPath(dir), filetree.RealPath(name))
}

func (j *Job) checkLocation(spec stage.Spec, dirs []string) error {
	// Users often repeat the mount point after the colon, and stage-out would then find nothing. A mount point with
	// one component, such as /data, is exempt: it may well have a directory of the same name.
	if filetree.Contains(j.Mount, spec.Path) && strings.Count(j.Mount, "/") > 1 {
		return fmt.Errorf("the path after the colon starts at the root of BenchFS; write :%s",
			filepath.Join("/", spec.Path[len(j.Mount):]))
	} else if spec.IsS3() {
		return nil
	}
	return spec.AddHint(j.checkOutlivesJob(spec.External, dirs))
}

func (j *Job) checkOutlivesJob(name string, dirs []string) error {
	if isInside(j.Mount, name) {
		return errors.New("it is inside the mount, which ends with the job; give a path outside")
	} else if slices.ContainsFunc(dirs, func(dir string) bool { return isInside(dir, name) }) {
		return errors.New("it is inside the job's scratch directory, which is removed; give a path outside")
	}
	return nil
}

// checkReport finds out before the job whether its report can be written afterwards.
func (j *Job) checkReport(dirs []string) error {
	if j.Report == "" {
		return nil
	} else if err := j.checkOutlivesJob(j.Report, dirs); err != nil {
		return err
	}

	// The file is not created for the test, which would leave it behind or destroy an earlier report. Its directory
	// may be missing if a destination of stage-out will bring it into being.
	parent := filepath.Dir(j.Report)
	createsParent := func(s stage.Spec) bool { return filetree.Contains(parent, s.External) }
	switch info, err := os.Stat(j.Report); {
	case errors.Is(err, fs.ErrNotExist):
		if err = unix.Access(parent, unix.W_OK); err == unix.ENOENT && slices.ContainsFunc(j.StageOut, createsParent) {
			return nil
		}
		return err
	case err != nil:
		return errors.Unwrap(err)
	case info.IsDir():
		return unix.EISDIR
	}
	return unix.Access(j.Report, unix.W_OK)
}

// checkCommand returns a shell's exit code for a command that cannot be run, unless it may yet appear in the mount.
func (j *Job) checkCommand() (code int, _ error) {
	if len(j.Command) == 0 {
		return 0, nil
	}
	places := j.Command[:1]
	if !strings.Contains(j.Command[0], "/") {
		places = filepath.SplitList(os.Getenv("PATH"))
	}
	mayAppear := func(name string) bool { return isInside(j.Mount, name) }
	switch _, err := exec.LookPath(j.Command[0]); {
	case err == nil || slices.ContainsFunc(places, mayAppear):
		return 0, nil
	case errors.Is(err, exec.ErrNotFound) || errors.Is(err, fs.ErrNotExist):
		return process.ExitNotFound, j.explainMissingCommand(err)
	default:
		return process.ExitNotExecutable, err
	}
}

// markOwnPaths sets the Job of all transfers, given the directories of the job's data.
func (j *Job) markOwnPaths(dirs []string) {
	mounts := stage.ListMountPaths(j.Mount)

	// A source may contain the scratch directory, and stage-in would then copy the cluster into itself. Other jobs
	// may be running there too, or have kept their data.
	var data []string
	for _, dir := range dirs {
		dir = filetree.RealPath(dir)
		data = append(data, dir)
		others, _ := filepath.Glob(filepath.Join(filepath.Dir(dir), "benchfs-*", "*", nodedir.JobMarkName))
		for _, mark := range others {
			data = append(data, filepath.Dir(filepath.Dir(mark)))
		}
	}

	// No source contains the rendezvous file, but a symlink in one may lead to it.
	if j.HasInstances() && j.Rank.Directory() != "" {
		data = append(data, filetree.RealPath(j.Rank.LocateFile()))
	}
	for _, specs := range [][]stage.Spec{j.StageOut, j.Attach} {
		for i := range specs {
			specs[i].Job = &stage.JobPaths{Mounts: mounts, Excluded: data, IsPrivate: true}
		}
	}
	for i, in := range j.StageIn {
		j.StageIn[i].Job = &stage.JobPaths{Mounts: mounts, Excluded: slices.Concat(data, j.findNestedResults(in))}
	}
}

// findNestedResults returns what a stage-in must leave out of the destinations inside its source.
func (j *Job) findNestedResults(in stage.Spec) (dirs []string) {
	for _, out := range j.StageOut {
		if in.IsS3() || out.IsS3() || !isInside(in.External, out.External) {
			continue
		}
		dir := filetree.RealPath(out.External)
		staged := filepath.Join(in.Path, strings.TrimPrefix(dir, filetree.RealPath(in.External)))
		switch {
		case staged != out.Path && filetree.Contains(out.Path, staged):
			// The copy would be staged out into itself, one level deeper with each job.
			dirs = append(dirs, dir)
		case staged == out.Path && out.Drain:
			// The restore fills this directory. Stage-in would add the work area and the survivors to the drained
			// state, and replace its links by their targets.
			dirs = append(dirs, dir)
		}
	}
	return dirs
}

// findJobTempDir returns $TMPDIR if Grid Engine, PBS, LSF or Slurm has made it for this job, and otherwise "". The path
// of such a directory has the job's ID, and not merely as a part of a longer number.
func findJobTempDir(getenv func(string) string) string {
	dir := getenv("TMPDIR")

	// Many scripts have a JOB_ID of their own, so only Grid Engine's form of the name counts: JOB.TASK.QUEUE.
	if id := getenv("JOB_ID"); id != "" && strings.HasPrefix(filepath.Base(dir), id+".") {
		return dir
	}
	for _, variable := range []string{"PBS_JOBID", "LSB_JOBID", "SLURM_JOB_ID"} {
		id := getenv(variable)
		if found, _ := regexp.MatchString(`\D`+regexp.QuoteMeta(id)+`(\D|$)`, dir); found && id != "" {
			return dir
		}
	}
	return ""
}
