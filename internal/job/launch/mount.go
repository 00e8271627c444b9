package launch

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/daemonize"
	"github.com/benchfs/benchfs/internal/base/mounttable"
	"github.com/benchfs/benchfs/internal/job/localcluster"
	"github.com/benchfs/benchfs/internal/mount/activity"
	"github.com/benchfs/benchfs/internal/mount/fusefs"
	"github.com/benchfs/benchfs/internal/mount/mountproc"
)

// mount manages a node's mount process. If that dies, its mount stays and fails all calls: mounting again would
// expose the directory underneath for a moment.
type mount struct {
	plan     plan
	program  string
	dir      string // the node's directory
	heritage *heritage
	events   *eventLog

	starting sync.Mutex // held by start and remove

	mu      sync.Mutex
	state   mountState
	child   *localcluster.Child // nil if a predecessor's has exited
	bare    *os.File            // the directory underneath, until it is protected
	writers []activity.Writer   // as of the last query
	stopped bool
}

func (m *mount) logFile() string { return filepath.Join(m.dir, mountLogName) }

func (m *mount) update(f func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	f()
}

func (m *mount) get() (state mountState, child *localcluster.Child, stopped bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.state, m.child, m.stopped
}

// start mounts, unless the node has had a mount.
func (m *mount) start(ctx context.Context, r mountRequest, servers []string) (mountState, error) {
	m.starting.Lock()
	defer m.starting.Unlock()
	state, unfinished, stopped := m.get()
	switch {
	case stopped:
		return state, errStopped
	case state.Point != "":
		return state, nil
	case unfinished != nil: // a predecessor's
		_ = unfinished.Stop(0)
	}
	if err := prepareMountPoint(r.Dir); err != nil {
		return state, err
	}
	var err error
	r.Dir, err = filepath.EvalSymlinks(r.Dir)
	if err != nil { // unmounting follows no link
		return state, err
	}
	bare, err := os.Open(r.Dir)
	if err != nil {
		return state, err
	}
	setWritable(bare, true) // for fusermount
	c, err := m.spawn(ctx, r, servers)
	if err != nil {
		return state, errors.Join(err, bare.Close(), removeStale(r.Dir))
	}
	state = mountState{Point: r.Dir, Started: readStat(c.Process.Pid).Starttime}
	m.update(func() {
		m.state = state
		m.child = c
		m.bare = bare
	})
	go m.watch(c)
	return state, nil
}

func (m *mount) spawn(ctx context.Context, r mountRequest, servers []string) (*localcluster.Child, error) {
	status, statusEnd, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	defer status.Close()
	cmd := exec.Command(m.program, "mount", r.Dir, "--supervised", "--server", strings.Join(servers, ","),
		"--secret-file", m.plan.SecretFile, "--fsname", filepath.Base(m.plan.Dir), "--log", m.logFile(),
		"-o", fmt.Sprint("timeout=", m.plan.Outage.Seconds()))
	for _, o := range r.Options {
		cmd.Args = append(cmd.Args, "-o", o)
	}
	if r.Profile {
		cmd.Args = append(cmd.Args, "--profile", filepath.Join(m.dir, profileName))
	}
	cmd.Args = append(cmd.Args, "--control-dir", m.dir) // last, for adopt
	cmd.Stdin = m.heritage.lifeline
	cmd.ExtraFiles = []*os.File{statusEnd, m.heritage.journal}
	c, err := localcluster.StartLogged(cmd, m.logFile())
	_ = statusEnd.Close()
	if err != nil {
		return nil, err
	}
	go limitPauses(c.Process.Pid, maxChildPause, c.Exited())
	defer context.AfterFunc(ctx, func() { c.Signal(syscall.SIGKILL) })()
	if text, _ := io.ReadAll(status); string(text) != daemonize.Ready { // the log has the message too
		return nil, localcluster.WithLog(fmt.Errorf("mount %s: %w", r.Dir, c.Stop(launcherTimeout)), m.logFile())
	}
	return c, nil
}

// adopt takes over the mount of a predecessor.
func (m *mount) adopt(state mountState) {
	m.state, m.child = state, localcluster.Adopt("--control-dir", m.dir)
	if m.child != nil && state.Point != "" {
		go limitPauses(m.child.Process.Pid, maxChildPause, m.child.Exited())
		go m.watch(m.child)
	}
}

// watch reports the death of the process. Until then it notes the writers, which must be found even afterwards.
func (m *mount) watch(c *localcluster.Child) {
	for ; c.Running(); time.Sleep(pingInterval) {
		_, _ = m.query(context.Background(), false)
	}
	if state, _, stopped := m.get(); !stopped {
		err := fmt.Errorf("mount ended unexpectedly (%v); calls on %s now fail", c.Wait(), state.Point)
		m.events.add(localcluster.WithLog(err, m.logFile()).Error())
	}
}

func (m *mount) query(ctx context.Context, seal bool) (mountproc.Status, error) {
	ctx, cancel := context.WithTimeout(ctx, pingTimeout)
	defer cancel()
	s, err := mountproc.Query(ctx, m.dir, seal)
	if err == nil {
		m.update(func() { m.writers = s.Writers })
	}
	return s, err
}

// inspect returns the mount's open files, and a finder of the job's processes. The node need not have a mount.
func (m *mount) inspect(ctx context.Context) (open []activity.File, f taskFinder) {
	if _, child, _ := m.get(); child != nil {
		child.Signal(syscall.SIGCONT)
		s, _ := m.query(ctx, false) // seal reports a failure
		open = s.Open
	}
	m.update(func() { f = taskFinder{secretEnv + "=" + m.plan.SecretFile, m.state, m.writers} })
	return open, f
}

// seal is [mountproc.Query] with seal. A dead mount counts as flushed, with a loss.
func (m *mount) seal(ctx context.Context) (r sealResult) {
	state, child, _ := m.get()
	child.Signal(syscall.SIGCONT)
	var err error
	r.Status, err = m.query(ctx, true)
	if err != nil && (child == nil || !child.Running()) {
		r.Flushed = true
		r.Loss = "its mount has died, and changes that were not synced may be lost"
	} else if r.Flushed {
		r.Loss = cmp.Or(explainUnmounted(state.Point), r.Loss)
	}
	if !r.Flushed || r.Loss != "" {
		r.Uncommitted = activity.ReadJournal(m.heritage.journal)
	}
	r.Profile, _ = os.ReadFile(filepath.Join(m.dir, profileName)) // exists only if requested
	return r
}

// explainUnmounted returns "" if dir is in the mount table. It makes no request to the file system.
func explainUnmounted(dir string) string {
	isOurs := func(m mounttable.Entry) bool { return m.Dir == dir && strings.HasPrefix(m.Type, "fuse") }
	if table, err := mounttable.Read(); err != nil {
		return "cannot verify that " + dir + " is still mounted: " + err.Error()
	} else if !slices.ContainsFunc(table, isOurs) {
		return dir + " was unmounted during the job"
	}
	return ""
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

// prepareMountPoint creates dir if necessary, and refuses to hide another job's mount or any files.
// The directory is never removed: if nodes share it, that would detach the others' mounts.
func prepareMountPoint(dir string) error {
	var info unix.Statfs_t
	if err := removeStale(dir); err != nil { // left by a job that was killed
		return err
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	var self, parent unix.Stat_t
	if err := errors.Join(unix.Statfs(dir, &info), unix.Stat(dir, &self), unix.Stat(dir+"/..", &parent)); err != nil {
		return fmt.Errorf("inspect mount point %s: %w", dir, err)
	}
	if info.Type == unix.FUSE_SUPER_MAGIC && self.Dev != parent.Dev {
		return fmt.Errorf("%s is already mounted; give each job its own mount point", dir)
	}
	if self.Uid != 0 && int(self.Uid) != os.Geteuid() && os.Geteuid() != 0 {
		return fmt.Errorf("mount point %s belongs to another user; choose one of your own", dir)
	}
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
	m.update(func() { m.stopped = true })
	state, child, _ := m.get()
	_, tasks := m.inspect(context.Background())
	if child != nil {
		_ = child.Stop(0) // reports the signal
	}
	if state.Point == "" {
		return nil
	}
	tasks.kill()
	return removeStale(state.Point)
}

// removeStale detaches the mount on dir if its process has exited.
func removeStale(dir string) error {
	var err error = unix.EINTR
	for err == unix.EINTR {
		err = unix.Statfs(dir, new(unix.Statfs_t))
	}
	if err != unix.ENOTCONN && err != unix.ECONNABORTED {
		return nil
	}
	if err := fusefs.Unmount(dir, true); err != nil {
		return fmt.Errorf("remove stale mount %s: %w", dir, err)
	}
	return nil
}
