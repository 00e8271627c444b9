package launch

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"syscall"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
)

// restartsEnv counts how often this process has started over.
const restartsEnv = "BENCHFS_INSTANCE_RESTARTS"

// WithRestarts calls run, which runs the job and returns its exit status. If the job was interrupted although this
// process was not told to end, the process starts over with the same arguments, up to MaxRestarts times. WithRestarts
// then does not return. The end of ctx stands for a stop signal that has come before this call.
//
// A scheduler thus has to replace only the node that it has taken away. Kubernetes doubles its delay for each pod that
// fails, so the survivors must not fail too.
func (j *Job) WithRestarts(ctx context.Context, run func() int) (status int, _ error) {
	if j.MaxRestarts == 0 {
		return run(), nil
	}
	stops := make(chan os.Signal, 1)
	stopSignals := process.ListStopSignals()
	signal.Notify(stops, stopSignals...)

	// Only the environment survives the exec. The ID lets the next run recognize the scratch data of this one.
	restarts, _ := strconv.Atoi(os.Getenv(restartsEnv)) // unset at first
	id := os.Getenv(control.InstanceEnv)
	if id == "" {
		id = rand.Text()
	}
	err := errors.Join(os.Setenv(control.InstanceEnv, id), os.Setenv(restartsEnv, strconv.Itoa(restarts+1)))
	if err != nil {
		return 1, err
	}

	status = run()
	if status != process.ExitInterrupted || len(stops) > 0 || ctx.Err() != nil || restarts >= j.MaxRestarts {
		return status, nil
	}

	// A signal that a handler took just before the exec would be lost, and an evicted pod would start the job again.
	// From here on, a signal ends this process instead.
	signal.Reset(stopSignals...)
	if len(stops) > 0 {
		return status, nil
	}

	// A new program image has no state of the interrupted job, and keeps the process ID that the scheduler knows.
	fmt.Fprintf(j.Log, "benchfs: starting the job again (restart %d of at most %d); any kept data will be removed\n",
		restarts+1, j.MaxRestarts)
	return status, fmt.Errorf("restart %s: %w", j.Program, syscall.Exec(j.Program, os.Args, os.Environ()))
}

// hashCommandLine returns [control.Plan].CommandLine. It covers the environment too: the jobs of a parameter sweep may
// differ in only one variable, and must not remove each other's scratch data. But Kubernetes gives a restarted
// container the variables of the Services that exist by then, so those must not count.
func hashCommandLine() string {
	cwd, _ := os.Getwd() // a job can run in a directory that has been removed
	env := slices.DeleteFunc(os.Environ(), func(entry string) bool {
		return isIn(instanceEnv, entry) || config.IsPlatformVariable(entry)
	})
	slices.Sort(env)
	return fmt.Sprintf("%x", sha256.Sum256(fmt.Appendf(nil, "%q %q %q", cwd, os.Args, env)))
}
