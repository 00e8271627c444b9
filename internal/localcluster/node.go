package localcluster

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/config"
)

// Node is a daemon, running or not.
type Node struct {
	Config *config.Config
	file   string // of the configuration; a running daemon is known by it

	child int           // the pid, if this process has started it
	gone  chan struct{} // closed when that one has ended
}

// private are variables that a daemon does not inherit: the keys that say who it is, and what the service manager has told this
// process alone.
var private = []string{
	"BENCHFS_NODE_NODE_ID", "BENCHFS_NODE_DATA_DIR", "BENCHFS_NETWORK_BIND_ADDR", "BENCHFS_NETWORK_ADVERTISE_ADDR",
	"BENCHFS_NETWORK_PEERS", "BENCHFS_METRICS_HTTP_ADDR", "NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC",
}

func openNode(dir string, i int) (*Node, error) {
	data := filepath.Join(dir, fmt.Sprintf("node%d", i))
	n := &Node{file: data + ".toml"}
	var err error
	if n.Config, err = config.Load(n.file, nil); err != nil {
		return nil, err
	}
	if n.Config.Node.DataDir != data {
		return nil, fmt.Errorf("%s: data_dir is %s: move the cluster back, or write %s there", n.file, n.Config.Node.DataDir, data)
	}
	return n, nil
}

// ID returns the node's name.
func (n *Node) ID() string { return n.Config.Node.NodeID }

// LogFile returns the path of the daemon's log.
func (n *Node) LogFile() string { return filepath.Join(n.Config.Node.DataDir, "benchfsd.log") }

func (n *Node) pidFile() string { return filepath.Join(n.Config.Node.DataDir, "benchfsd.pid") }

// process returns the running daemon, or nil. The pid in the file is a hint: the number may have been given to another process since,
// and the file may be lost. A daemon is known by its command line, which names its configuration. A process that has ended, but that
// nobody has waited for, has none.
func (n *Node) process() *os.Process {
	if n.gone != nil { // a new program has no command line for a moment, and again each time that a script hands over to another
		p, _ := os.FindProcess(n.child) // on Unix it always succeeds
		select {
		case <-n.gone:
			_ = p.Release()
			return nil
		default:
			return p
		}
	}
	text, _ := os.ReadFile(n.pidFile()) // without it there is no hint
	hint := strings.TrimSpace(string(text))
	if p := n.processAt(hint); p != nil {
		return p
	}
	all, _ := filepath.Glob("/proc/[1-9]*") // the pattern is good
	for _, dir := range all {
		if p := n.processAt(filepath.Base(dir)); p != nil {
			return p
		}
	}
	return nil
}

// processAt returns the process with a pid if it is the daemon.
func (n *Node) processAt(text string) *os.Process {
	pid, err := strconv.Atoi(text)
	if err != nil || pid <= 1 {
		return nil
	}
	p, err := os.FindProcess(pid) // from here on this process and no later one of its number
	if err != nil {
		return nil
	}
	line, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
	if program, ok := strings.CutSuffix(string(line), "\x00"+n.file+"\x00"); err != nil || !ok || filepath.Base(program) != "benchfsd" {
		_ = p.Release()
		return nil
	}
	return p
}

// note writes the pid file.
func (n *Node) note(p *os.Process) error {
	return os.WriteFile(n.pidFile(), fmt.Appendf(nil, "%d\n", p.Pid), 0o644)
}

// Running reports whether the daemon runs.
func (n *Node) Running() bool {
	p := n.process()
	if p == nil {
		return false
	}
	_ = p.Release()
	return true
}

func (n *Node) portsFree() error {
	for _, addr := range []string{n.Config.Network.BindAddr, n.Config.Metrics.HTTPAddr} {
		l, err := net.Listen("tcp", addr)
		if errors.Is(err, syscall.EADDRINUSE) {
			return fmt.Errorf("%s needs %s: %w", n.ID(), addr, syscall.EADDRINUSE)
		} else if err != nil {
			return fmt.Errorf("%s: %w", n.ID(), err)
		}
		_ = l.Close()
	}
	return nil
}

// awaitPorts is portsFree for a daemon that may have been killed a moment ago: the system closes its ports a little after it
// has taken the process from the list.
func (n *Node) awaitPorts() error {
	deadline := time.Now().Add(2 * time.Second)
	for {
		err := n.portsFree()
		if err == nil || time.Now().After(deadline) {
			return err
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// start runs the daemon in a session of its own, so that it outlives this process and its terminal.
func (n *Node) start(program string) error {
	if err := os.MkdirAll(n.Config.Node.DataDir, 0o750); err != nil {
		return err
	}
	log, err := os.OpenFile(n.LogFile(), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o640)
	if err != nil {
		return err
	}
	defer log.Close()
	cmd := exec.Command(program, n.file)
	cmd.Dir = n.Config.Node.DataDir
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	for _, v := range os.Environ() {
		if name, _, _ := strings.Cut(v, "="); !slices.Contains(private, name) {
			cmd.Env = append(cmd.Env, v)
		}
	}
	if err := cmd.Start(); err != nil {
		return fmt.Errorf("start %s: %w", n.ID(), err)
	}
	gone := make(chan struct{})
	n.child, n.gone = cmd.Process.Pid, gone
	go func() {
		defer close(gone)
		_ = cmd.Wait() // its log says why
	}()
	if err := n.note(cmd.Process); err != nil {
		_ = cmd.Process.Kill()
		return err
	}
	return nil
}

// Stop ends the daemon: it is asked to, and killed when it has not ended after patience. Stop returns when the process is
// gone; killed says that it had to be. A daemon that does not run is stopped.
func (n *Node) Stop(patience time.Duration) (killed bool, err error) {
	p := n.process()
	if p == nil {
		return false, n.forget()
	}
	defer func() { _ = p.Release() }()
	if err := p.Signal(syscall.SIGTERM); err != nil && !errors.Is(err, os.ErrProcessDone) {
		return false, fmt.Errorf("stop %s: %w", n.ID(), err)
	}
	if !n.ended(patience) {
		killed = true
		if err := p.Kill(); err != nil && !errors.Is(err, os.ErrProcessDone) {
			return killed, fmt.Errorf("kill %s: %w", n.ID(), err)
		}
		if !n.ended(patience) {
			return killed, fmt.Errorf("%s, pid %d, does not end, though it was killed", n.ID(), p.Pid)
		}
	}
	return killed, n.forget()
}

func (n *Node) forget() error {
	if err := os.Remove(n.pidFile()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}

// ended waits for the daemon's end, at most for patience.
func (n *Node) ended(patience time.Duration) bool {
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()
	tick := time.NewTicker(10 * time.Millisecond)
	defer tick.Stop()
	for n.Running() {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return false
		}
	}
	return true
}

// LogTail returns the last lines of the daemon's log.
func (n *Node) LogTail(lines int) string {
	const most = 16 << 10
	f, err := os.Open(n.LogFile())
	if err != nil {
		return err.Error()
	}
	defer f.Close()
	if info, err := f.Stat(); err == nil && info.Size() > most {
		_, _ = f.Seek(-most, 2)
	}
	buf := make([]byte, most)
	got, _ := f.Read(buf) // what cannot be read is not shown
	all := strings.Split(strings.TrimRight(string(buf[:got]), "\n"), "\n")
	return strings.Join(all[max(0, len(all)-lines):], "\n")
}
