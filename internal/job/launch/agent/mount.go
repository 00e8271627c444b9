package agent

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/daemonize"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/nodedir"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/localcluster"
	"github.com/benchfs/benchfs/internal/mount/activity"
	"github.com/benchfs/benchfs/internal/mount/fusefs"
	"github.com/benchfs/benchfs/internal/mount/mountproc"
)

// mount manages a node's mount process. If that dies, its mount stays and fails all calls: mounting again would
// expose the directory underneath for a moment.
type mount struct {
	plan         control.Plan
	program      string
	dir          string // the node's directory
	livenessPipe *os.File
	journal      *os.File // in memory, where a full disk cannot harm it; see [activity.ReadJournal]
	watchers     *wait.Group
	events       *eventLog

	inherited   []string // the journal of a predecessor's mount
	lossWarning sync.Once

	// starting is held throughout start and remove, so that a removal cannot miss a mount that is just coming up.
	starting sync.Mutex

	// mu guards the fields below. It is taken after starting, and never held while waiting for the process.
	mu        sync.Mutex
	state     control.MountState
	child     *localcluster.Child     // nil before the start, and if a predecessor has mounted
	bare      *os.File                // the directory underneath, until it is protected
	status    mountproc.Status        // as of the last query
	ended     string                  // see explainEnd
	finalized *control.FinalizeResult // set once the mount has confirmed its final commit
	stopped   bool
}

func (m *mount) logFile() string { return filepath.Join(m.dir, nodedir.MountLogName) }

func (m *mount) update(f func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	f()
}

func (m *mount) get() (state control.MountState, child *localcluster.Child, stopped bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.state, m.child, m.stopped
}

// start mounts, unless the node has had a mount.
func (m *mount) start(ctx context.Context, r control.MountRequest, servers []string) (control.MountState, error) {
	m.starting.Lock()
	defer m.starting.Unlock()

	state, _, stopped := m.get()
	switch {
	// A delayed request must not leave a mount behind after the cleanup.
	case stopped:
		return state, errStopped
	// The request is being retried because its response was lost.
	case state.Point != "":
		return state, nil
	}

	var err error
	r.Dir, err = prepareMountPoint(r.Dir)
	if err != nil {
		return state, err
	}

	// Two jobs that start together would both pass the check. One mount would then cover the other, and receive the
	// results of both commands.
	lock, err := lockMountPoint(r.Dir)
	if err != nil {
		return state, err
	}
	defer lock.Close()
	if err := checkMountPoint(r.Dir); err != nil {
		return state, err
	}

	// Once it is mounted over, no path leads to the directory underneath, so it is opened now for protect. An
	// earlier job has left it read-only, and fusermount refuses a directory that the user cannot write to.
	bare, err := os.Open(r.Dir)
	if err != nil {
		return state, err
	}
	setWritable(bare, true)
	c, conn, err := m.spawn(ctx, r, servers)
	if err != nil {
		// The process may have mounted before it failed. No state records that, so remove would not unmount it.
		return state, errors.Join(err, bare.Close(), removeStale(r.Dir))
	}

	// The start time later separates the job's processes from older ones of the same user; see taskFinder.
	state = control.MountState{Point: r.Dir, Started: process.ReadStat(c.Process.Pid).Starttime}
	state.Device, _ = fusefs.ReadDevice(r.Dir) // without it, the mount table has to do
	m.update(func() {
		m.state = state
		m.child = c
		m.bare = bare
	})
	m.watchers.Go(func() { m.watch(m.watchers.Ctx, c, conn) })
	if !m.plan.Loopback && !m.plan.HasInstance() {
		m.watchers.Go(func() { m.markOOMVictims(m.watchers.Ctx) })
	}
	return state, nil
}

// spawn returns once a new process has mounted. If it fails, it first kills that process and its children, and waits up
// to timing.CleanupTimeout for them.
func (m *mount) spawn(
	ctx context.Context, r control.MountRequest, servers []string,
) (_ *localcluster.Child, _ *fusefs.Connection, err error) {
	// fusermount survives a killed parent. If it mounted after the caller's cleanup, a dead mount would stay behind.
	// It inherits the write end of this pipe, which nobody uses, so a read ends when all those processes have.
	descendants, descendantsEnd, err := os.Pipe()
	if err != nil {
		return nil, nil, err
	}
	var c *localcluster.Child
	defer func() {
		_ = descendantsEnd.Close()
		if err != nil {
			killHelpers(c)
			_ = descendants.SetReadDeadline(time.Now().Add(timing.CleanupTimeout)) // pipes support deadlines
			if _, late := io.ReadAll(descendants); late != nil {
				const format = "fusermount is still running; if it leaves a mount behind, run 'benchfs umount %s'"
				err = errors.Join(err, fmt.Errorf(format, r.Dir))
			}
		}
		_ = descendants.Close()
	}()

	sockets, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return nil, nil, os.NewSyscallError("socketpair", err)
	}
	defer unix.Close(sockets[0])
	socketEnd := os.NewFile(uintptr(sockets[1]), "socket")
	defer socketEnd.Close()

	status, statusEnd, err := os.Pipe()
	if err != nil {
		return nil, nil, err
	}
	defer status.Close()

	// Calls on the mount wait as long as the job tolerates an outage, instead of failing with EIO. The user's
	// options come afterwards, and can override that.
	// --supervised makes the process ignore the job's termination signals. --fsname only names the job in df.
	cmd := exec.Command(m.program, "mount", r.Dir, "--supervised", "--server", strings.Join(servers, ","),
		"--secret-file", m.plan.SecretFile, "--fsname", filepath.Base(m.plan.Dir), "--log", m.logFile(),
		"-o", fmt.Sprint("timeout=", m.plan.Outage.Seconds()))
	for _, o := range r.Options {
		cmd.Args = append(cmd.Args, "-o", o)
	}
	if r.Profile {
		cmd.Args = append(cmd.Args, "--profile", filepath.Join(m.dir, nodedir.ProfileName))
	}

	// This must be last, because a relaunched agent finds the process by the end of its command line.
	cmd.Args = append(cmd.Args, "--control-dir", m.dir)

	// The liveness pipe ends the mount if the agent dies. The journal is the agent's, so that it still names
	// the uncommitted files after the mount has crashed.
	cmd.Stdin = m.livenessPipe
	cmd.ExtraFiles = []*os.File{statusEnd, m.journal, socketEnd, descendantsEnd}
	c, err = localcluster.StartLogged(cmd, m.logFile())

	// With this copy of the write end open, the read below would not end when the process dies.
	_ = statusEnd.Close()
	if err != nil {
		return nil, nil, err
	}

	// That read has no deadline. So a suspended process is continued, and cancellation kills it, which closes the
	// pipe.
	m.watchers.Go(func() { limitPauses(m.watchers.Ctx, c.Process.Pid, c.Exited()) })
	unregister := context.AfterFunc(ctx, func() { c.Signal(syscall.SIGKILL) })
	defer unregister()

	// Anything but Ready is an error message, which the log has too, or nothing after a crash.
	if text, _ := io.ReadAll(status); string(text) != daemonize.Ready {
		// The process is ending by itself. Stop waits for that, so that its status is known and its log is
		// complete.
		err := fmt.Errorf("mount %s: %w", r.Dir, c.Stop(timing.CleanupTimeout))
		return nil, nil, localcluster.WithLog(err, m.logFile())
	}
	conn, err := fusefs.ReceiveConnection(sockets[0])
	if err != nil {
		return nil, nil, errors.Join(err, c.Stop(0))
	}
	return c, conn, nil
}

// killHelpers kills the process group of a mount's process, which may be nil. A fusermount in that group may be waiting
// for a slow name service, and would mount at any later time. It is setuid, but its real user ID allows the kill.
func killHelpers(c *localcluster.Child) {
	if c != nil {
		_ = syscall.Kill(-c.Process.Pid, syscall.SIGKILL) // the group is usually empty
	}
}

// adopt takes over what is left of a predecessor's mount. dir is where that was asked to mount, or "".
func (m *mount) adopt(dir string, state control.MountState) {
	// The process is already exiting, since its liveness pipe has ended.
	if c := localcluster.Adopt("--control-dir", m.dir); c != nil {
		c.Signal(syscall.SIGCONT)
		_ = c.Stop(control.PingTimeout) // its status is unknown
		killHelpers(c)
	}

	// The predecessor may have mounted without having said so. No task can have started then, so the dead mount
	// protects nothing. It cannot be left to start, because a job that is ending does not repeat the request.
	if state.Point == "" {
		if err := removeStale(dir); err != nil {
			m.events.add(err.Error())
		}
		return
	}
	m.state = state
	m.status.Writers, m.inherited = mountproc.ReadLastReport(m.dir)

	// This agent lacks the connection, and has no other way to free a process that hangs in the kernel. After a reboot,
	// the number may belong to another mount.
	if hasSameDevice(state) {
		_ = fusefs.Abort(state.Device)
	}
}

func (m *mount) query(ctx context.Context, finalize bool) (mountproc.Status, error) {
	ctx, cancel := context.WithTimeout(ctx, control.PingTimeout)
	defer cancel()
	s, err := mountproc.Query(ctx, m.dir, finalize)
	if err == nil {
		m.update(func() { m.status = s })
	}

	// The job may have hours left, which its owner can save by canceling it.
	if len(s.Lost) > 0 {
		m.lossWarning.Do(func() {
			const format = "the job will fail because of %q: %s; it lists the final names of such files when it ends"
			m.events.add(fmt.Sprintf(format, s.Lost[0].Path, s.Lost[0].Reason))
		})
	}
	return s, err
}

// inspect returns the mount's open files, and a finder of the job's processes. The node need not have a mount.
func (m *mount) inspect(ctx context.Context) (open []string, f taskFinder) {
	if _, child, _ := m.get(); child != nil {
		child.Signal(syscall.SIGCONT)
		s, _ := m.query(ctx, false) // if the mount does not respond, finalize reports that
		open = s.Open
	}
	return open, m.newTaskFinder()
}

func (m *mount) newTaskFinder() (f taskFinder) {
	m.update(func() { f = taskFinder{control.SecretEnv + "=" + m.plan.SecretFile, m.state, m.status.Writers} })
	return f
}

// listUncommitted returns the paths whose changes would be lost with the mount's process. It does not wait for that.
func (m *mount) listUncommitted() []string {
	return append(activity.ReadJournal(m.journal), m.inherited...)
}

// finalize makes the mount refuse changes and commit the earlier ones, and waits a moment for that; see
// [mountproc.Query]. A dead mount counts as flushed.
func (m *mount) finalize(ctx context.Context) (r control.FinalizeResult) {
	// The request may be repeated, also by another coordinator. A death after the final commit has lost nothing.
	var finalized *control.FinalizeResult
	m.update(func() { finalized = m.finalized })
	if finalized != nil {
		return *finalized
	}
	_, child, _ := m.get()
	child.Signal(syscall.SIGCONT)

	// A live mount that does not respond may yet commit its changes, and the coordinator asks again. A dead one
	// never will, so waiting would only use up the time for stage-out.
	var err error
	r.Status, err = m.query(ctx, true)
	isDead := err != nil && (child == nil || isDying(child))

	// After a lazy unmount the process commits as usual, but the job's later output has not gone through it.
	r.Ended = m.explainEnd()
	if isDead {
		r.Flushed = true
		r.Ended = cmp.Or(r.Ended, control.MountDied)
	}

	// If changes may be missing, the journal tells in which files.
	if isDead || !r.Flushed || r.Failure != "" {
		r.Uncommitted = m.listUncommitted()
	}
	r.Profile, _ = os.ReadFile(filepath.Join(m.dir, nodedir.ProfileName)) // exists only if requested
	if r.Flushed {
		m.update(func() { m.finalized = &r })
	}
	return r
}

// protect makes the directory underneath read-only. All nodes must have mounted, because they may share it.
func (m *mount) protect() {
	m.update(func() {
		if m.bare != nil {
			setWritable(m.bare, false)
			_ = m.bare.Close()
			m.bare = nil
		}
	})
}

// setWritable changes the owner's write permission, if this user may.
func setWritable(dir *os.File, writable bool) {
	if info, err := dir.Stat(); err == nil && writable {
		_ = dir.Chmod(info.Mode() | 0o200)
	} else if err == nil {
		_ = dir.Chmod(info.Mode() &^ 0o200)
	}
}

// prepareMountPoint creates dir if necessary. It returns the real path, because the mount table lists that, and
// unmounting follows no link. The directory is never removed: if nodes share it, that would detach the others' mounts.
func prepareMountPoint(dir string) (string, error) {
	// A job that was killed leaves a dead mount, on which all of the calls below would fail.
	if err := removeStale(dir); err != nil {
		return "", err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", err
	}
	return filepath.EvalSymlinks(dir)
}

const ownMountPoint = "give each job its own mount point, or wait until the other job has ended"

// lockMountPoint keeps other jobs from mounting on the real path dir. The lock is an abstract socket, which ends with
// its process. A flock on the directory would also exclude the other nodes, if they share it.
func lockMountPoint(dir string) (io.Closer, error) {
	// Containers may share the host's sockets, but not its mounts.
	namespace, _ := os.Readlink("/proc/self/ns/mnt") // without /proc, the path has to do
	name := fmt.Sprintf("@benchfs-mount-%x", sha256.Sum256([]byte(namespace+dir)))
	lock, err := net.Listen("unix", name)
	if errors.Is(err, unix.EADDRINUSE) {
		return nil, fmt.Errorf("%s is already being mounted: %s holds its lock; %s",
			dir, describeListener(name), ownMountPoint)
	}
	return lock, err
}

// describeListener names the process that holds an abstract socket. Any user can bind any such name, so that process
// need not be a job.
func describeListener(name string) string {
	unknown := "the process that has bound the socket " + name

	// A blocking connect would hang if the holder has filled its backlog.
	fd, err := unix.Socket(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return unknown
	}
	defer unix.Close(fd)
	if unix.Connect(fd, &unix.SockaddrUnix{Name: name}) != nil {
		return unknown
	}
	peer, err := unix.GetsockoptUcred(fd, unix.SOL_SOCKET, unix.SO_PEERCRED)
	if err != nil {
		return unknown
	}
	return fmt.Sprintf("process %d of user %d", peer.Pid, peer.Uid)
}

// checkMountPoint refuses to hide another job's mount or any files.
func checkMountPoint(dir string) error {
	var info unix.Statfs_t
	var self, parent unix.Stat_t
	if err := errors.Join(unix.Statfs(dir, &info), unix.Stat(dir, &self), unix.Stat(dir+"/..", &parent)); err != nil {
		return fmt.Errorf("inspect mount point %s: %w", dir, err)
	}

	// The type alone would also refuse a plain directory inside a FUSE file system. Only the root of a mount has
	// another device than its parent.
	if info.Type == unix.FUSE_SUPER_MAGIC && self.Dev != parent.Dev {
		return fmt.Errorf("%s is already mounted; %s", dir, ownMountPoint)
	}

	// In a place like /tmp, another user may have created the directory, and could replace it during the job. A
	// directory of root is trusted. If root runs the job, it may mount on any user's directory, as with mount(8).
	if self.Uid != 0 && int(self.Uid) != os.Geteuid() && os.Geteuid() != 0 {
		return fmt.Errorf("mount point %s belongs to another user; choose one of your own", dir)
	}

	// Files here would be hidden from the command and from stage-out, although the user may expect both to see
	// them.
	entries, err := os.ReadDir(dir)
	if err == nil && len(entries) > 0 {
		err = fmt.Errorf("mount point %s is not empty (found %q)", dir, entries[0].Name())
	}
	return err
}

// remove unmounts without contacting the cluster. It first kills the job's processes, which would otherwise continue
// in the directory underneath.
func (m *mount) remove() error {
	m.starting.Lock()
	defer m.starting.Unlock()

	// The flag keeps watch from reporting the kill as a crash.
	m.update(func() { m.stopped = true })
	state, child, _ := m.get()

	// The mount is asked for its writers while it is still alive, since some of the job's processes can be
	// recognized only by having written.
	_, tasks := m.inspect(context.Background())

	// The mount's process dies before the tasks. That fails their pending requests, in which they could not be
	// killed, while the dead mount still covers the directory.
	awaitWatchers := m.watchers.Stop()
	awaitWatchers()
	if child != nil {
		_ = child.Stop(0) // watch leaves a process alive whose connection has ended
	}
	if state.Point == "" {
		return nil
	}
	tasks.kill()

	// removeStale would wait forever for a process that still hangs in the kernel.
	if hasSameDevice(state) {
		return fusefs.Unmount(state.Point, true)
	}
	return removeStale(state.Point)
}

// removeStale detaches the mount on dir if its process has exited.
func removeStale(dir string) error {
	// stat could be served from the kernel's cache, but each statfs goes to the mount's process, and fails if that
	// is gone.
	var err error = unix.EINTR
	for err == unix.EINTR {
		err = unix.Statfs(dir, new(unix.Statfs_t))
	}
	if err != unix.ENOTCONN && err != unix.ECONNABORTED {
		return nil
	}
	if err := fusefs.Unmount(resolveMountPoint(dir), true); err != nil {
		return fmt.Errorf("remove stale mount %s: %w", dir, err)
	}
	return nil
}

// resolveMountPoint returns dir without symbolic links, which an unmount does not follow, or dir itself if that fails.
// filepath.EvalSymlinks would fail on a dead mount, whereas an open with O_PATH sends the mount no request.
func resolveMountPoint(dir string) string {
	fd, err := unix.Open(dir, unix.O_PATH|unix.O_CLOEXEC, 0)
	if err != nil {
		return dir
	}
	defer unix.Close(fd)

	resolved, err := os.Readlink(fmt.Sprint("/proc/self/fd/", fd))
	if err != nil {
		return dir
	}
	return resolved
}
