package spawn

import (
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/test/support/treetest"
)

func TestStepOutputInPieces(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		text := strings.NewReader(strings.Join(rapid.Permutation([]string{
			taskPrefix + "n1 " + control.HelloPrefix + `{"Node":"n1"}`, taskPrefix + "n1 noise",
			taskPrefix + "n10 disk full", taskPrefix + "n10 " + exitPrefix + "3", "srun: warning", "",
		}).Draw(t, "lines"), "\n") + "\n")
		o := newStepOutput()
		for text.Len() > 0 {
			o.read(io.LimitReader(text, rapid.Int64Range(1, 60).Draw(t, "piece")))
		}
		if h, _, err := o.findOutcome("n1"); err != nil || h.Node != "n1" {
			t.Errorf("n1: %+v, %v", h, err)
		}
		_, _, err := o.findOutcome("n10")
		if got := o.explain(err, "n10").Error(); got != "agent: exit status 3\ndisk full\nsrun: warning" {
			t.Errorf("n10: %s", got)
		}
		if _, done, _ := o.findOutcome("n2"); done {
			t.Error("a silent node has an outcome")
		}
	})
}

// fakeSrun runs the step's script for each node, unless one is called "down". test/integration/slurm has the real one.
const fakeSrun = `#!/bin/sh -e
for arg; do case $arg in --nodelist=*) nodes=$(echo ${arg#*=} | tr , ' ') ;; esac; done
case $nodes in *down*) echo srun: a node is down; exit 1 ;; esac
shift $(($# - 4))
for node in $nodes; do SLURMD_NODENAME=$node "$@"; done
exec cat >/dev/null
`

func TestStepsAreSharedAndBounded(t *testing.T) {
	dir := t.TempDir()
	agent := filepath.Join(dir, "agent")
	treetest.Must(t, os.WriteFile(agent, []byte("#!/bin/sh\necho '"+control.HelloPrefix+"{}'"), 0o755))
	treetest.Must(t, os.WriteFile(filepath.Join(dir, "srun"), []byte(fakeSrun), 0o755))
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))
	launchAll := func(l *stepLauncher) error {
		errs := make([]error, len(l.nodes))
		var launches sync.WaitGroup
		for i, name := range l.nodes {
			launches.Go(func() {
				if _, err := l.launch(t.Context(), control.Plan{Node: name}); err != nil {
					errs[i] = fmt.Errorf("%s: %w", name, err)
				}
			})
		}
		launches.Wait()
		return errors.Join(errs...)
	}
	open := func(names ...string) *stepLauncher {
		var tasks sync.WaitGroup
		t.Cleanup(tasks.Wait)
		owner := Owner{
			Ctx: t.Context(), Go: tasks.Go, Log: log.New(io.Discard, "", 0),
			IsStopping: func() bool { return false }, IsLost: func(int) bool { return true },
		}
		return newStepLauncher(owner, names, agent, time.Minute)
	}

	l := open("a", "b", "c")
	for range maxSteps - 1 {
		l.running <- struct{}{}
	}
	treetest.Must(t, launchAll(l))
	treetest.WantError(t, launchAll(l), "reached their limit")

	l = open("healthy", "down")
	treetest.WantError(t, launchAll(l),
		"healthy: the Slurm step has ended on all its nodes (srun: exit status 1)\nsrun: a node is down")
	if err := launchAll(l); err == nil || !strings.HasPrefix(err.Error(), "down: ") {
		t.Errorf("the second attempt must fail only for the node that is down: %v", err)
	}
}
