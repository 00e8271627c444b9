package e2e

import (
	"os"
	"os/exec"
	"testing"

	"github.com/benchfs/benchfs/test/support/sandbox"
)

// A container's command is process 1 of a PID namespace. See test/integration/containers for real runtimes.
func TestRunAsProcessOne(t *testing.T) {
	sandbox.NeedRoot(t, "create namespaces")
	NeedMount(t)
	t.Parallel()
	for _, tt := range []struct {
		name, script string
		status       int
	}{
		{"an orphan is reaped", `orphan=$(sleep 0.1 & echo $!); while [ -e /proc/$orphan ]; do sleep 0.1; done`, 0},
		{"signals arrive", `trap 'kill 1' USR1; trap 'exit 7' TERM; kill -USR1 1; while :; do sleep .1 || :; done`, 7},
		{"the agent outlives a killed run", `kill -KILL ` + runPID + `; exec sleep infinity`, 137},
	} {
		t.Run(tt.name, func(t *testing.T) {
			cmd := exec.Command("timeout", "--signal=KILL", "120", "unshare", "--pid", "--kill-child", "--mount-proc",
				Build(t)+"/benchfs", "run", "--nodes=1", "--mount=fs", "--stage-out=out:/out", "--",
				"sh", "-ec", "mkdir fs/out; printf saved >fs/out/result; "+tt.script)
			cmd.Dir = t.TempDir()
			out, _ := cmd.CombinedOutput()
			result, err := os.ReadFile(cmd.Dir + "/out/result")
			if status := cmd.ProcessState.ExitCode(); status != tt.status || string(result) != "saved" {
				t.Errorf("status %d, want %d; result %q, %v:\n%s", status, tt.status, result, err, out)
			}
		})
	}
}

// Without --mount, a job does not kill what its command has left. That must not keep the container alive.
func TestProcessOneLeavesTheJobsMount(t *testing.T) {
	sandbox.NeedRoot(t, "create namespaces")
	NeedMount(t)
	t.Parallel()
	sh(t, t.TempDir(), "mkdir fs; timeout --signal=KILL 60 unshare --pid --kill-child --mount-proc "+
		Build(t)+"/benchfs run --nodes=1 -- "+Build(t)+"/benchfs mount fs")
}

// Each container is killed with all its processes, and the next one finds the same scratch directory.
func TestRestartedContainerRemovesItsScratchData(t *testing.T) {
	sandbox.NeedRoot(t, "create namespaces")
	t.Parallel()
	sh(t, t.TempDir(), `mkdir scratch
		run_and_kill() {
			rm -f started
			unshare --pid --kill-child --mount-proc `+Build(t)+`/benchfs run --nodes=1 --scratch scratch -- \
				sh -ec 'touch started; exec sleep 120' "$1" &
			until [ -e started ]; do kill -0 $!; sleep 0.1; done
			kill -KILL $(pgrep -P $!)
			wait $! || true
		}
		run_and_kill another-job
		other=$(ls scratch)
		run_and_kill job
		run_and_kill job
		test -d "scratch/$other"
		test "$(ls scratch | wc -l)" = 2

		# This job fails to stage out, and tells its user to salvage the data.
		for i in 1 2; do
			if unshare --pid --kill-child --mount-proc `+Build(t)+`/benchfs run --nodes=1 --scratch scratch \
				--stage-out out:/missing -- `+Build(t)+`/benchfs mkdir /results; then exit 1; fi
		done
		test "$(ls scratch | wc -l)" = 4

		# This one fails likewise, but asks for another run, which takes its place.
		for i in 1 2; do
			unshare --pid --kill-child --mount-proc `+Build(t)+`/benchfs run --nodes=1 --scratch scratch \
				--stage-out out:/missing -- sh -ec 'benchfs mkdir /results; exit 75' 2>log || test $? = 75
			grep -q 'again in a container can remove that data' log
		done
		test "$(ls scratch | wc -l)" = 5`)
}

// With hostPID or shareProcessNamespace, process 1 outlives a container. Only its root file system is new.
func TestRestartedContainerWithSharedProcessesRemovesItsScratchData(t *testing.T) {
	sandbox.NeedRoot(t, "create namespaces")
	t.Parallel()
	sh(t, t.TempDir(), `mkdir scratch layers root
		run_in_container() {
			unshare --mount sh -ec '
				mount -t tmpfs tmpfs layers
				mkdir layers/$1 layers/work
				mount -t overlay overlay -o lowerdir=/,upperdir=$PWD/layers/$1,workdir=$PWD/layers/work root
				for dir in /proc /sys /dev $PWD/scratch $2; do mkdir -p root$dir; mount --rbind $dir root$dir; done
				exec chroot root env -C $PWD $2/benchfs run --nodes=1 --scratch scratch --stage-out out:/missing -- \
					sh -ec "benchfs mkdir /results; exit 75"' sh $1 `+Build(t)+` || test $? = 75
		}
		run_in_container first
		run_in_container second
		test "$(ls scratch | wc -l)" = 1

		# A user who runs the line again in the same container may still want the data.
		run_in_container second
		test "$(ls scratch | wc -l)" = 2`)
}
