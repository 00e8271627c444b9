package e2e

import (
	"os"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/tier"
)

// killLauncher starts a job on h2, writes a/file and b/file, and kills 'benchfs run'. It returns when all nodes have
// stopped. Each host has its own $TMPDIR.
func killLauncher(t *testing.T, flags string) *hostsJob {
	t.Parallel()
	s := hosts.New(t, Build(t))
	j := &hostsJob{localJob: &localJob{t: t, dir: s.Home}, site: s}
	t.Cleanup(func() { t.Log(j.read("log")) })

	command, err := s.Hosts[1].Start(`exec benchfs run --scratch $SCRATCH --mount $TMPDIR/fs ` + flags +
		` -- sh -ec 'echo started; exec sleep 600' >>log 2>&1`)
	mustSucceed(t, err)
	j.awaitOutput("started")

	// No round must save the files before the takeover.
	mustSucceed(t, command.Process.Signal(syscall.SIGSTOP))
	j.on(0, "mkdir -p a b; printf data >a/file; printf data >b/file")
	mustSucceed(t, command.Process.Kill())
	j.await("the nodes to stop", func() bool { return len(s.ListLeftovers()) == 0 })
	return j
}

func TestTakeoverPrefersNodeThatSeesDestination(t *testing.T) {
	j := killLauncher(t, "--hosts h1,h2,h3 --drain $TMPDIR/local:/a --drain shared:/b")
	j.expect("log", "h2 continues with stage-out")
	j.expect("shared/file", "data")
	_, err := os.Stat(j.site.Hosts[1].Temp + "/local/file")
	mustSucceed(t, err)
}

func TestTakeoverDrainsDespiteUnseenStageOut(t *testing.T) {
	tier.Require(t, tier.Long)
	j := killLauncher(t, "--hosts h1,h3 --stage-out $TMPDIR/local:/a --drain shared:/b")
	j.expect("log", "h1 does not share this directory")
	j.expect("shared/file", "data")

	_, err := j.site.Hosts[1].Run(t.Context(), j.findCommand("To salvage it")+"\ntest -s $TMPDIR/local/file")
	mustSucceed(t, err)
}

func TestKilledJobLeavesNoSSHToDeadHost(t *testing.T) {
	tier.Require(t, tier.Long)
	t.Parallel()
	s := hosts.New(t, Build(t))
	j := &localJob{t: t, dir: s.Home}
	command, err := s.Hosts[0].Start(`exec benchfs run --scratch $SCRATCH --hosts h2 --outage-timeout 5s -- \
		sh -ec 'echo started; exec sleep 600' >log 2>&1`)
	mustSucceed(t, err)
	j.awaitOutput("started")

	mustSucceed(t, s.Hosts[1].PowerOff(), command.Process.Kill())
	j.await("ssh to exit", func() bool { return len(s.Hosts[0].Find(hosts.SSH)) == 0 })
}
