package launch

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store"
)

// describeJob returns what a user needs to find this job, when another one names it.
func describeJob(start time.Time) string {
	name := "a job"
	for _, variable := range []string{"SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID", "FLUX_JOB_ID", "JOB_ID"} {
		if id := os.Getenv(variable); id != "" {
			name = "job " + id
			break
		}
	}
	host, _ := os.Hostname()
	return fmt.Sprintf("%s (process %d on %s, started %s)",
		name, os.Getpid(), cmp.Or(host, "an unknown host"), start.Format(time.DateTime+" MST"))
}

func (j *Job) adviseSalvage(p control.Plan) control.SalvageAdvice {
	name := "salvaged-" + strings.TrimPrefix(filepath.Base(p.Dir), "benchfs-")
	relocated := slices.Clone(j.StageOut)
	for i, spec := range relocated {
		if !spec.Drain {
			continue
		}

		// A directory beside the destination stays out of the next restore. But the user may have no rights there,
		// and in S3 there is no way to tell.
		relocated[i].Drain = false
		relocated[i].External = store.JoinAddress(spec.External, name)
		if !spec.IsS3() && canCreateSibling(spec.External) {
			relocated[i].External = filepath.Clean(spec.External) + "-" + name
		}
	}
	return control.SalvageAdvice{Repeat: j.describeSalvage(p, j.StageOut), Relocate: j.describeSalvage(p, relocated)}
}

// canCreateSibling is false for a mount point, whose parent may vanish with its container.
func canCreateSibling(dir string) bool {
	parent := filepath.Dir(filepath.Clean(dir))
	var inner, outer unix.Stat_t
	err := errors.Join(unix.Stat(dir, &inner), unix.Stat(parent, &outer), unix.Access(parent, unix.W_OK))
	return err == nil && inner.Dev == outer.Dev
}

func (j *Job) describeSalvage(p control.Plan, specs []stage.Spec) string {
	args := []string{"--salvage", p.Dir}
	if j.Mount != "" { // stage-out must recognize symlinks into the mount
		args = append(args, "--mount", j.Mount)
	}
	for _, spec := range specs {
		args = append(args, "--"+nameOutput(spec), spec.String())
	}
	command := j.Allocation.FormatCommand(j.Program, args)
	dirs := append([]string{p.Dir}, p.ExtraDirs...)
	if j.Salvage != "" {
		dirs = slices.Compact(slices.Sorted(slices.Values(j.listDataDirs(""))))
	}
	place := strings.Join(dirs, " and ")
	if j.HasInstances() {
		place += ", and each must run the line below, started as the job was"
	}
	if j.Salvage == "" { // see [nodedir.Dir.RemoveEarlierAttempts]
		place += ". If the job was interrupted, running it again in a container can remove that data"
	}
	return fmt.Sprintf("the nodes keep the data in %s. To salvage it:\n  %s", place, command)
}

// describeIncomplete adds the instructions for a salvage run to err. It does not wrap err: a cancellation would then be
// reported as a mere interruption, without those instructions.
func describeIncomplete(err error, salvage control.SalvageAdvice, hasLostDestination bool) error {
	if hasLostDestination {
		return fmt.Errorf("%v\nThis job has stopped, because it no longer holds its destination. Its last results "+
			"can go to a new directory; %s", err, salvage.Relocate)
	}
	return fmt.Errorf("%v\nStage-out is incomplete; %s", err, salvage.Repeat)
}
