package containers

import (
	"testing"

	"github.com/benchfs/benchfs/test/support/hosts"
)

const exportSecret = "export BENCHFS_JOB_SECRET='" + secret + "'\n"

// addProgram provides the examples' samples, and a train.py that runs [exchange].
func (s site) addProgram() {
	s.addSample()
	const program = "import os\nassert os.system('''set -e; " + exchange + "''') == 0\n"
	s.must(hosts.WriteFile(s.Shared.Dir+"/train.py", program))
}

func TestApptainerExample(t *testing.T) {
	s := newSite(t, "apptainer", busybox)
	s.addSample()
	s.must(hosts.WriteFile(s.Home+"/run", s.read(sourceRoot+"examples/apptainer/run")))
	s.run(buildBaseImage)
	s.startJob(exportSecret + `export PET_NODE_RANK=$rank PET_NNODES=3 PET_MASTER_ADDR=h1
		export MOUNT_POINT=$TMPDIR/fs
		exec bash -e run $SHARED/samples $SHARED/run base sh -ec '` + exchange + "'").wait(true)
	s.checkExchange()
}

// Apptainer and Enroot give a container no capability and no setuid programs, but it may create a user namespace.
func TestOwnUserNamespace(t *testing.T) {
	s := newSite(t, "setpriv", "unshare")
	s.addSample()
	s.startJob(`cd $SHARED; exec setpriv --no-new-privs unshare --map-root-user --mount \
		benchfs run --node-rank $rank --nodes 3 --rendezvous ./meet --mount $TMPDIR/fs \
		--attach samples:/data --drain run:/out -- sh -ec '` + exchange + "'").wait(true)
	s.checkExchange()
}

func TestPBSScript(t *testing.T) {
	s := newSite(t, "mpiexec", "/usr/bin/python3")
	s.addProgram()
	s.must(hosts.WriteFile(s.Home+"/train.pbs", s.read(sourceRoot+"examples/pbs/train.pbs")))
	s.run(`printf '%s\n' h1 h2 h3 >nodes
		export MOUNT_POINT=$TMPDIR/fs
		PBS_O_WORKDIR=$SHARED PBS_NODEFILE=$PWD/nodes PBS_JOBID=7.server bash -e train.pbs`)
	s.checkExchange()
}

func TestSkyPilotScript(t *testing.T) {
	s := newSite(t, "/usr/bin/python3")
	s.addProgram()
	var task struct{ Run string }
	s.parseExample("skypilot/task.yaml", &task)
	addresses := s.Hosts[0].IP + "\n" + s.Hosts[1].IP + "\n" + s.Hosts[2].IP
	s.startJob(exportSecret + `cd $SHARED; export BUCKET=$SHARED SKYPILOT_NODE_RANK=$rank SKYPILOT_NUM_NODES=3
		export SKYPILOT_NODE_IPS='` + addresses + "'\n" + task.Run).wait(true)
	s.checkExchange()
}
