// Package slurm tests 'benchfs run' as ordinary users, against real Slurm, ssh and S3 servers.
//
// Everything runs in one network namespace. /usr and /etc are overlays, so the packages and accounts
// do not touch the machine. Each node has its own host name and mount namespace, with a private
// /var/tmp; the test itself is the login host.
package slurm

import (
	"bytes"
	"fmt"
	"log"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/test/e2e"
	"github.com/benchfs/benchfs/test/support/sandbox"
	"github.com/benchfs/benchfs/test/support/tier"
)

func TestMain(m *testing.M) {
	tier.SkipUnlessRequested()
	if err := e2e.Compile(); err != nil {
		log.Fatal(err)
	}
	sandbox.Enter()
	m.Run()
}

const (
	numNodes = 3 // of the site of TestSlurm
	numUsers = 30
	firstUID = 61000
)

const setUpScript = `
for d in usr etc; do mkdir $d $d.work; done
mount -t overlay -o lowerdir=$PACKAGES/usr:/usr,upperdir=$PWD/usr,workdir=$PWD/usr.work overlay /usr
mount -t overlay -o lowerdir=/etc,upperdir=$PWD/etc,workdir=$PWD/etc.work overlay /etc
mount -t tmpfs -o mode=755 tmpfs /run
mkdir -p /run/munge /run/sshd /run/slurm /etc/slurm /etc/ssh
mknod -m 666 /run/fuse c 10 229
mount --bind /run/fuse /dev/fuse
cp $BIN/benchfs $BIN/benchfsd /usr/local/bin/
cp $EXAMPLES/prolog $EXAMPLES/epilog /etc/slurm/
mkdir -m 1777 login
mount --bind login /var/tmp
(umask 077; head -c 32 /dev/urandom >/etc/slurm/benchfs.key)

ip link set lo up
ip addr add 10.99.0.1/24 dev lo # without a second address, getaddrinfo fails with AI_ADDRCONFIG
printf '127.0.0.1 localhost %s\n' $(hostname) $(hostname -s) >/etc/hosts
for i in $(seq $NODES); do echo 10.99.0.$((10 + i)) n$i; done >>/etc/hosts
echo 'hosts: files' >/etc/nsswitch.conf

ssh-keygen -q -t ed25519 -N '' -f key
echo 'StrictHostKeyChecking no
LogLevel ERROR' >/etc/ssh/ssh_config
echo "HostKey $PWD/key
AuthorizedKeysFile $PWD/key.pub
StrictModes no
LogLevel ERROR
PidFile none" >/etc/ssh/sshd_config
grep -q ^sshd: /etc/passwd || echo sshd:*:60999:65534::/run/sshd:/bin/false >>/etc/passwd
for id in $(seq $FIRST_UID $LAST_UID); do
	echo u$id:*:$id:$id::$PWD/u$id:/bin/sh >>/etc/passwd
	echo u$id:x:$id: >>/etc/group
	install -d -o $id -g $id u$id u$id/.ssh
	install -m 600 -o $id key u$id/.ssh/id_ed25519
done

cat >/etc/slurm/slurm.conf <<END
ClusterName=test
SlurmctldHost=$(hostname -s)(10.99.0.1)
SlurmUser=root
StateSaveLocation=/run/slurm
SlurmdSpoolDir=/var/spool/slurmd
SlurmdPidFile=/var/spool/slurmd.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=batch_sched_delay=0
SlurmdParameters=config_overrides
MailProg=/bin/true
Prolog=/etc/slurm/prolog
Epilog=/etc/slurm/epilog
PrologFlags=Alloc
# Enough for four srun commands, on all hosts together.
SrunPortRange=61001-61012
# By default, a step ends with its first task.
KillOnBadExit=1
WaitTime=1
ReturnToService=1
NodeName=n[1-$NODES] Port=[7001-$((7000 + NODES))] CPUs=32 Features=benchfs
PartitionName=all Nodes=ALL Default=YES
$SETTINGS
END
mungekey -c -k munge.key
munged -F -f --key-file munge.key --seed-file munge.seed >munged.log 2>&1 &
for i in $(seq 600); do [ -S /run/munge/munge.socket.2 ] || sleep 0.1; done
slurmctld -D >slurmctld.log 2>&1 &
`

const nodeScript = `
hostname $NODE
mkdir -m 1777 $NODE
mount --bind $NODE /var/tmp
mount -t tmpfs -o mode=755 tmpfs /mnt
mkdir -p $NODE.spool
mount --bind $NODE.spool /var/spool
/usr/sbin/sshd -D -e -o ListenAddress=$NODE &
exec slurmd -D -b -N $NODE
`

// site is a Slurm cluster with nodes n1, n2 and so on. The sandbox stops it and removes its files.
type site struct {
	dir     string
	slurmds []int // PIDs, by node
	users   chan int
}

const path = "PATH=/usr/local/bin:/usr/bin:/usr/sbin:/bin:/sbin"

// startSite returns nil in the outer process, once the test has run in its own namespaces. The settings are
// further lines of slurm.conf.
func startSite(t *testing.T, nodes int, settings ...string) *site {
	packages := os.Getenv("BENCHFS_TEST_SLURM")
	if packages == "" {
		t.Skip("needs Slurm: run 'make test-long WHAT=slurm' as root")
	}
	if !e2e.RunInNetns(t) {
		return nil
	}
	examples, err := filepath.Abs("../../../examples/slurm")
	check(t, err)
	s := &site{slurmds: make([]int, nodes), users: make(chan int, numUsers)}
	s.dir, err = os.MkdirTemp("", "site")
	check(t, err)
	check(t, os.Chmod(s.dir, 0o755))
	syscall.Umask(0o022)
	for i := range numUsers {
		s.users <- firstUID + i
	}
	t.Cleanup(func() {
		logs, _ := filepath.Glob(s.dir + "/*.log")
		for _, name := range logs {
			text := readFile(name)
			if t.Failed() {
				t.Logf("%s:\n%s", name, text[max(0, len(text)-2000):])
			}
		}
	})
	setUp := s.start(t, "setup", setUpScript, 0, "PACKAGES="+packages, "BIN="+e2e.Build(t), "EXAMPLES="+examples,
		fmt.Sprint("NODES=", nodes), fmt.Sprint("FIRST_UID=", firstUID), fmt.Sprint("LAST_UID=", firstUID+numUsers-1),
		"SETTINGS="+strings.Join(settings, "\n"))
	check(t, setUp.Wait())
	for i := range nodes {
		s.bootNode(t, i)
	}
	s.awaitIdle(t)
	return s
}

func (s *site) bootNode(t *testing.T, i int) {
	name := fmt.Sprint("n", i+1)
	s.slurmds[i] = s.start(t, name, nodeScript, syscall.CLONE_NEWNS|syscall.CLONE_NEWUTS, "NODE="+name).Process.Pid
}

// restoreNode undoes killNode for the next test.
func (s *site) restoreNode(t *testing.T, i int) {
	s.bootNode(t, i)
	s.awaitIdle(t)
}

// awaitIdle also returns the nodes that are down to service.
func (s *site) awaitIdle(t *testing.T) {
	await(t, "idle nodes", func() bool {
		out, _ := exec.Command("/usr/bin/sinfo", "-h", "-o", "%D %t").Output()
		if bytes.Contains(out, []byte("down")) {
			_ = exec.Command("/usr/bin/scontrol", "update", "NodeName=ALL", "State=RESUME").Run() // some refuse
		}
		return string(out) == fmt.Sprint(len(s.slurmds), " idle\n")
	})
}

// markDown does at once what Slurm does when a node has been silent for SlurmdTimeout.
func (s *site) markDown(t *testing.T, i int) {
	node := fmt.Sprint("NodeName=n", i+1)
	check(t, exec.Command("/usr/bin/scontrol", "update", node, "State=DOWN", "Reason=test").Run())
}

func (s *site) start(t *testing.T, name, script string, unshare uintptr, env ...string) *exec.Cmd {
	log, err := os.Create(filepath.Join(s.dir, name+".log"))
	check(t, err)
	defer log.Close()
	cmd := exec.Command("sh", "-euc", script)
	cmd.Dir, cmd.Env, cmd.Stdout, cmd.Stderr = s.dir, append(env, path), log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Unshareflags: unshare}
	check(t, cmd.Start())
	return cmd
}

// listProcesses returns the processes of a node whose command lines, with spaces, match pattern.
func (s *site) listProcesses(i int, pattern string) []int {
	namespace, err := os.Readlink(fmt.Sprintf("/proc/%d/ns/mnt", s.slurmds[i]))
	wanted := regexp.MustCompile(pattern)
	return findProcesses(func(dir string) bool {
		ns, _ := os.Readlink(dir + "/ns/mnt")
		return err == nil && ns == namespace &&
			wanted.MatchString(strings.ReplaceAll(readFile(dir+"/cmdline"), "\x00", " "))
	})
}

// killTogether kills processes so that none can react to the death of another.
func killTogether(pids []int) {
	signalAll(pids, syscall.SIGSTOP)
	signalAll(pids, syscall.SIGKILL)
}

func signalAll(pids []int, sig syscall.Signal) {
	for _, pid := range pids {
		_ = syscall.Kill(pid, sig) // it may have exited
	}
}

// killNode kills every process of a node at once, as a power cut would.
func (s *site) killNode(t *testing.T, i int) {
	signalAll(s.listProcesses(i, ""), syscall.SIGSTOP)
	for _, pid := range s.listProcesses(i, "^slurmstepd|^srun") {
		silenceSockets(t, pid)
	}
	killTogether(s.listProcesses(i, ""))
	check(t, os.RemoveAll(fmt.Sprintf("%s/n%d", s.dir, i+1)))
}

// silenceSockets makes the TCP connections of a process end without a word to their peers. srun tolerates an orderly
// end, which a host without power cannot send.
func silenceSockets(t *testing.T, pid int) {
	process, err := unix.PidfdOpen(pid, 0)
	check(t, err)
	defer unix.Close(process)
	entries, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", pid))
	check(t, err)
	for _, e := range entries {
		number, _ := strconv.Atoi(e.Name())
		fd, err := unix.PidfdGetfd(process, number, 0)
		check(t, err)
		_ = unix.SetsockoptInt(fd, unix.IPPROTO_TCP, unix.TCP_REPAIR, 1) // fails for all but connections
		check(t, unix.Close(fd))
	}
}

// findProcesses looks only at this site. Another on the same machine has the same users.
func findProcesses(match func(procDir string) bool) (pids []int) {
	own, _ := os.Readlink("/proc/self/ns/net")
	all, _ := filepath.Glob("/proc/[1-9]*")
	for _, dir := range all {
		if ns, _ := os.Readlink(dir + "/ns/net"); ns == own && match(dir) {
			pid, _ := strconv.Atoi(filepath.Base(dir))
			pids = append(pids, pid)
		}
	}
	return pids
}

// user is an account that one test has to itself.
type user struct {
	t    *testing.T
	site *site
	uid  int
	home string
}

// newUser returns a user whose home has in/a. When the test ends, the user must have no process,
// mount or job data left.
func (s *site) newUser(t *testing.T) *user {
	u := &user{t: t, site: s, uid: <-s.users}
	u.home = fmt.Sprintf("%s/u%d", s.dir, u.uid)
	u.run("mkdir in && echo input >in/a")
	t.Cleanup(func() {
		left := u.listLeftovers()
		for end := time.Now().Add(45 * time.Second); len(left) > 0 && time.Now().Before(end); left = u.listLeftovers() {
			time.Sleep(100 * time.Millisecond)
		}
		if len(left) > 0 {
			t.Errorf("left behind:\n%s", strings.Join(left, "\n"))
		}
		if log := u.read("log"); log != "" {
			t.Logf("output of the last job:\n%s", log)
		}
	})
	return u
}

func (u *user) listLeftovers() (left []string) {
	owner := fmt.Sprintf("\nUid:\t%d\t", u.uid)
	for _, pid := range findProcesses(func(dir string) bool {
		return strings.Contains(readFile(dir+"/status"), owner)
	}) {
		left = append(left, fmt.Sprintf("process %q", readFile(fmt.Sprintf("/proc/%d/cmdline", pid))))
	}
	for _, pid := range u.site.slurmds {
		for line := range strings.Lines(readFile(fmt.Sprintf("/proc/%d/mounts", pid))) {
			if strings.Contains(line, fmt.Sprint("user_id=", u.uid)) {
				left = append(left, line)
			}
		}
	}
	dirs, _ := filepath.Glob(u.site.dir + "/*/benchfs-*")
	for _, dir := range dirs {
		if info, err := os.Stat(dir); err == nil && int(info.Sys().(*syscall.Stat_t).Uid) == u.uid {
			left = append(left, dir)
		}
	}
	return left
}

// try runs a shell script on the login host. $FS is the user's mount point on the nodes.
func (u *user) try(script string) (output string, code int) {
	u.t.Helper()
	cmd := exec.Command("timeout", "-k", "10", "300", "sh", "-ec", script)
	cmd.Dir, cmd.Env = u.home, []string{path, "HOME=" + u.home, "TMPDIR=/var/tmp", fmt.Sprint("FS=/var/tmp/fs", u.uid)}

	// The tests' own steps are exempt from the site's defaults. These variables do not reach the agents' srun.
	cmd.Env = append(cmd.Env, "SLURM_KILL_BAD_EXIT=0", "SLURM_WAIT=0")
	for _, entry := range os.Environ() {
		if strings.HasPrefix(entry, "AWS_") {
			cmd.Env = append(cmd.Env, entry)
		}
	}
	cmd.SysProcAttr = &syscall.SysProcAttr{
		Setsid: true, Credential: &syscall.Credential{Uid: uint32(u.uid), Gid: uint32(u.uid)},
	}
	out, err := cmd.CombinedOutput()
	if cmd.ProcessState == nil {
		u.t.Fatal(err)
	}
	return string(bytes.TrimSpace(out)), cmd.ProcessState.ExitCode()
}

func (u *user) run(script string) string {
	u.t.Helper()
	out, code := u.try(script)
	if code != 0 {
		u.t.Fatalf("%s: exit %d\n%s", script, code, out)
	}
	return out
}

// submit submits a batch script on all nodes and returns the job's ID. Its output goes to log.
func (u *user) submit(flags, script string) string {
	u.t.Helper()
	check(u.t, os.WriteFile(u.home+"/job", []byte("#!/bin/bash -e\n"+script+"\n"), 0o644))
	return u.run(fmt.Sprintf(": >log; sbatch --parsable --nodes=%d --output=log %s job", len(u.site.slurmds), flags))
}

// awaitJob waits until Slurm shows all of the given fields, such as "JobState=FAILED", for a job
// that has ended.
func (u *user) awaitJob(id string, fields ...string) {
	u.t.Helper()
	await(u.t, "the end of job "+id, func() bool { return u.run("squeue -h -j "+id) == "" })
	job := u.run("scontrol show job " + id)
	for _, f := range fields {
		if !strings.Contains(job, f) {
			u.t.Errorf("want %s in:\n%s", f, job)
		}
	}
}

func (u *user) read(name string) string { return readFile(filepath.Join(u.home, name)) }

func (u *user) expect(name, want string) {
	u.t.Helper()
	if got := u.read(name); !strings.Contains(got, want) {
		u.t.Errorf("%s = %.200q, want it to contain %q", name, got, want)
	}
}

func (u *user) awaitOutput(text string, count int) {
	u.t.Helper()
	await(u.t, text, func() bool { return strings.Count(u.read("log"), text) >= count })
}

// readFile returns "" for a missing file.
func readFile(name string) string {
	text, _ := os.ReadFile(name)
	return string(text)
}

func await(t *testing.T, what string, done func() bool) {
	t.Helper()
	for end := time.Now().Add(2 * time.Minute); !done(); time.Sleep(200 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("timed out waiting for %s", what)
		}
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
