// Package rdma_test runs jobs of an ordinary user on Soft-RoCE, across two guests; see 'make test-rdma'. TCP uses eth0,
// and RDMA eth1.
package rdma_test

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/test/support/tier"
)

func TestMain(m *testing.M) {
	tier.SkipUnlessRequested()
	m.Run()
}

const (
	asUser    = "setpriv --reuid 65534 --regid 65534 --clear-groups "
	bothHosts = "--hosts 10.26.0.1,10.26.0.2 --interface eth0 --ssh /run/source/test/integration/rdma/ssh "
	inUse     = "by UCX over rxe0:1 (rc_verbs)"

	packets   = "cd /sys/class/infiniband/rxe0/ports/1/hw_counters; cat sent_pkts rcvd_pkts" // of up to 1 KiB
	rdmaBytes = "cat /sys/class/net/eth1/statistics/[rt]x_bytes"
	helpers   = "for p in $(pgrep -x benchfs-ucx); do cd /proc/$p; %s; done"
)

// job is a 'benchfs run' whose command waits while the test uses its mount.
type job struct {
	*testing.T
	dir   string
	cmd   *exec.Cmd
	input io.Closer
}

func (j *job) command(script string) *exec.Cmd {
	bin, _ := filepath.Abs(filepath.Join("../../..", os.Getenv("BENCHFS_TEST_BIN")))
	cmd := exec.CommandContext(j.Context(), "bash", "-ec", script)
	cmd.Dir, cmd.Env = j.dir, append(os.Environ(), "PATH="+bin+":"+os.Getenv("PATH"))
	return cmd
}

// sh runs a script as root.
func (j *job) sh(script string) string {
	j.Helper()
	out, err := j.command(script).CombinedOutput()
	if err != nil {
		j.Fatalf("%s: %v\n%s", script, err, out)
	}
	return string(out)
}

// sum adds up the numbers that a script prints.
func (j *job) sum(script string) (total int) {
	for word := range strings.FieldsSeq(j.sh(script)) {
		n, _ := strconv.Atoi(word)
		total += n
	}
	return total
}

func (j *job) await(what string, done func() bool) {
	j.Helper()
	for end := time.Now().Add(3 * time.Minute); !done(); time.Sleep(time.Second) {
		if time.Now().After(end) {
			j.Fatalf("no %s:\n%s", what, j.readLogs())
		}
	}
}

func (j *job) readLogs() string {
	script := "grep -rshE 'RDMA|UCX|^panic|^fatal' --include='*.log' " + j.dir + "/benchfs-* || true"
	return j.sh(fmt.Sprintf("cat log; %s; /run/source/test/integration/rdma/ssh 10.26.0.2 %[1]q", script))
}

func (j *job) expect(text, want string) {
	j.Helper()
	if !strings.Contains(text, want) {
		j.Errorf("want %q in:\n%s", want, text)
	}
}

func startJob(t *testing.T, setup, flags string) *job {
	if os.Getenv("BENCHFS_TEST_GUEST") == "" {
		t.Skip("needs the guests of 'make test-rdma'")
	}
	j := &job{T: t}
	j.dir = strings.TrimSpace(j.sh(asUser + "mktemp -d"))
	j.sh("head -c 8M /dev/urandom >data; touch log")
	j.cmd = j.command(setup + "\nexec " + asUser + "benchfs run --transport ucx --scratch . --mount fs " + flags +
		` -- sh -ec 'ls /proc/self/fd >fds; env >env; grep SigIgn /proc/self/status >ready; cat' >log 2>&1`)
	j.input, _ = j.cmd.StdinPipe()
	if err := j.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	j.await("start", func() bool {
		status, _ := os.ReadFile(fmt.Sprint("/proc/", j.cmd.Process.Pid, "/stat"))
		if bytes.Contains(status, []byte(") Z")) {
			t.Fatal(j.readLogs())
		}
		_, err := os.Stat(j.dir + "/ready")
		return err == nil
	})
	return j
}

// transfer starts at 128 GiB, beyond any prefix that stays on the writer's host. One replica would otherwise not use
// the network at all.
const transfer = asUser + `timeout 170 sh -ec 'rm -f fs/f; dd if=data of=fs/f bs=1M seek=128K conv=fsync status=none
	dd if=fs/f bs=1M skip=128K iflag=direct status=none | cmp data -'`

func (j *job) awaitRDMA() {
	j.await("RDMA traffic", func() bool {
		before := j.sum(rdmaBytes)
		j.sh(transfer)
		return j.sum(rdmaBytes)-before > 4<<20
	})
}

var abort = regexp.MustCompile(`(?m)Assertion|Fatal|signal: (abort|segm)|exit status 2|^panic|^fatal`)

// finish ends the job, and returns its output.
func (j *job) finish() string {
	logs := j.readLogs()
	_ = j.input.Close()
	if err := j.cmd.Wait(); err != nil || abort.MatchString(logs) {
		j.Errorf("job: %v\n%s", err, j.sh("cat log"))
	}
	j.Log(logs)
	j.await("exit of the helpers", func() bool { return j.sum("pgrep -cx -r R,S,D,T benchfs-ucx || true") == 0 })
	return j.sh("cat log")
}

func TestAcrossHosts(t *testing.T) {
	const (
		tcpBytes      = "cat /sys/class/net/eth0/statistics/[rt]x_bytes"
		registrations = "cat /sys/kernel/tracing/kprobe_profile"
	)
	j := startJob(t, "mount -t tracefs none /sys/kernel/tracing; (cd /sys/kernel/tracing; "+
		"echo p:pin ib_umem_get >kprobe_events; echo 1 >events/kprobes/enable)", bothHosts+"--replicas 2")
	j.awaitRDMA()
	tcp, rdma, onDevice, registered := j.sum(tcpBytes), j.sum(rdmaBytes), j.sum(packets), j.sum(registrations)
	j.sh(transfer + "\n" + transfer)
	tcp, rdma, onDevice = j.sum(tcpBytes)-tcp, j.sum(rdmaBytes)-rdma, j.sum(packets)-onDevice
	t.Logf("between the hosts, %d bytes by RDMA and %d by TCP; %d packets on the device", rdma, tcp, onDevice)
	if rdma < 19*tcp || min(rdma, onDevice<<10) < 2*8<<20*95/100 {
		t.Error("less than 95% went by RDMA")
	}
	if now := j.sum(registrations); registered == 0 || now != registered {
		t.Errorf("%d registrations at the start, and %d later", registered, now-registered)
	}
	locked := j.sum(fmt.Sprintf(helpers, "awk '/^Vm(Pin|Lck)/ { n += $2 } END { print n }' status") +
		" | sort -n | tail -1")
	t.Logf("%d KiB locked", locked)
	if locked < 64<<10 || locked > 88<<10 {
		t.Error("want 64 to 88 MiB locked per process")
	}
	if n := j.sum("pgrep -cx benchfs-ucx"); n != 2 {
		t.Errorf("%d helpers run, want those of the node and the mount", n)
	}
	if dir := os.Getenv("BENCHFS_TEST_UCX_LIB"); dir != "" { // the loader would silently fall back to the system's UCX
		loaded := fmt.Sprintf(helpers, "grep libucp maps")
		j.expect(j.sh(loaded), dir)
		j.expect(j.sh(onPeer+"'"+loaded+"'"), dir)
	}
	ticks := fmt.Sprintf(helpers, "cut -d ' ' -f 14,15 stat")
	if before := j.sum(ticks); j.sum("sleep 3; "+ticks)-before > 60 {
		t.Error("idle helpers use more than a tenth of a CPU each")
	}
	j.expect(j.sh("cat benchfs-*/*/data/benchfsd.log"), "file system sandbox enabled")
	j.expect(j.sh("export $(grep ^BENCHFS_SE env); benchfs doctor --check rdma"), inUse)
	j.sh(`ls /proc/self/fd | diff fds -; grep SigIgn /proc/self/status | diff ready -
		diff <(grep ^UCX env) <(env | grep ^UCX)`)
	j.expect(j.finish(), inUse)
}

func TestOverTCP(t *testing.T) {
	for name, tt := range map[string]struct{ setup, flags, want string }{
		"locked memory": {"ulimit -l 8192", "", "over TCP: locked memory is limited to 8192 KiB"},
		"no device":     {"export UCX_NET_DEVICES=none:1", "", "over TCP: UCX finds no usable RDMA device"},
		"not asked for": {"", "--transport tcp --nodes 2 --report r.html", "device rxe0:1 of node0 is unused"},
	} {
		t.Run(name, func(t *testing.T) {
			j := startJob(t, tt.setup, tt.flags)
			j.sh(transfer)
			j.expect(j.finish(), tt.want)
		})
	}
}

const (
	netem    = "tc qdisc add dev eth1 root netem "
	endNetem = "tc qdisc del dev eth1 root"
	onPeer   = "/run/source/test/integration/rdma/ssh 10.26.0.2 "
)

func TestSilentAtStart(t *testing.T) {
	j := startJob(t, netem+"loss 100%", bothHosts+"--replicas 2")
	j.sh(transfer + "\n" + endNetem)
	j.awaitRDMA()
	j.expect(j.finish(), "file data moves over TCP")
}

// UCX sets up a connection with datagrams, and treats one that the device cannot send as fatal. TestFaults takes the
// link down at a random moment, and so meets that case only now and then.
func TestConnectWhileLinkIsDown(t *testing.T) {
	j := startJob(t, "", bothHosts+"--replicas 2")
	j.awaitRDMA()

	// The peer replaces its helper, and announces the new one over TCP. Our helpers then connect to it. No data moves
	// meanwhile, because a failed read could make them restart before they have sent a datagram.
	func() {
		defer j.sh("ip link set eth1 up")
		j.sh("ip link set eth1 down; " + onPeer + "'pkill -KILL -x benchfs-ucx'")
		j.await("failed datagram", func() bool { return strings.Contains(j.readLogs(), "ud_verbs.c") })
		j.expect(j.readLogs(), "the RDMA port has failed")
		j.sh(transfer)
	}()

	j.awaitRDMA()
	j.finish()
}

var faults = []struct{ inject, repair string }{
	{netem + "loss 100%", endNetem},
	{netem + "loss 5% corrupt 2%", endNetem},
	{"ip link set eth1 down", "ip link set eth1 up"},
	{"ip address flush eth1", "ip address add 10.26.1.1/24 dev eth1"},
	{"pkill -KILL -x benchfs-ucx", ""},
	{"pkill -STOP -x benchfs-ucx", "pkill -CONT -x benchfs-ucx || true"},
	{onPeer + "'pkill -KILL -x benchfs-ucx'", ""},
	{onPeer + "'pkill -STOP -x benchfs-ucx'", onPeer + "'pkill -CONT -x benchfs-ucx'"},
	{onPeer + "'pkill -KILL -x benchfsd'", ""},
	{"pkill -KILL -x benchfsd", ""},
}

// TestFaults injects a fault into a transfer. The job must continue, and return to RDMA after the repair.
func TestFaults(t *testing.T) {
	runs, _ := strconv.Atoi(os.Getenv("BENCHFS_TEST_RUNS"))
	first := tier.Seed(t)
	for seed := first; seed < first+uint64(cmp.Or(runs, len(faults))); seed++ {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			random, fault := rand.New(rand.NewPCG(seed, 0)), faults[seed%uint64(len(faults))]
			t.Log(fault.inject)
			j := startJob(t, "", fmt.Sprint(bothHosts, "--replicas ", 1+random.IntN(2)))
			j.sh(fmt.Sprintf(`trap %q EXIT
				sent() { read -r n </sys/class/net/eth1/statistics/tx_packets; }
				sent; at=$((n + %d))
				%s &
				while sent; [ $n -lt $at ] && [ -d /proc/$! ]; do sleep 0.05; done
				%s; wait $!`, fault.repair, random.IntN(4000), transfer, fault.inject))
			j.awaitRDMA()
			j.finish()
		})
	}
}
