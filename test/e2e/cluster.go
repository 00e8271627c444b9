package e2e

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/test/support/ports"
	"github.com/benchfs/benchfs/transport/tcp"
)

// commandTimeout limits each CLI invocation.
const commandTimeout = 5 * time.Minute

// Cluster is a running cluster of real daemons. It is killed when the test ends, and its logs are
// printed if the test failed.
type Cluster struct {
	Dir     string   // the --dir of 'benchfs up'
	Servers []string // RPC addresses, by node
	HTTP    []string // HTTP addresses, by node

	t   testing.TB
	bin string
	env []string
}

// OnPebble returns env and the settings that keep the namespace on disk. Without a cache, checkpoints are
// frequent, so that even a small test reads from Pebble.
func OnPebble(env ...string) []string {
	return append(env, "BENCHFS_NODE_METADATA_STORE=pebble", "BENCHFS_CACHE_PEBBLE_CACHE_MB=0")
}

// Up starts a cluster on reserved ports. Entries of env, such as "BENCHFS_STORAGE_REPLICAS=3",
// override the daemons' defaults.
func Up(t testing.TB, nodes int, env ...string) *Cluster {
	t.Helper()
	return upFrom(t, Build(t), nodes, env...)
}

// upFrom is Up with the programs in the directory bin.
func upFrom(t testing.TB, bin string, nodes int, env ...string) *Cluster {
	t.Helper()
	return upWithFlags(t, bin, nodes, nil, env...)
}

// upWithFlags passes further flags to 'benchfs up'.
func upWithFlags(t testing.TB, bin string, nodes int, flags []string, env ...string) *Cluster {
	t.Helper()
	c, args := planCluster(t, bin, nodes, env...)
	c.Run(append(args, flags...)...)
	return c
}

// planCluster returns a cluster that has not started yet, and the arguments of benchfs that start it.
func planCluster(t testing.TB, bin string, nodes int, env ...string) (*Cluster, []string) {
	t.Helper()
	// At their default priority, the metrics stores would starve beside the other tests.
	c := &Cluster{Dir: t.TempDir(), t: t, bin: bin, env: append([]string{"BENCHFS_METRICS_NICE=0"}, env...)}
	port := ports.ReserveAtLeast(t, 2*nodes)
	t.Cleanup(c.cleanup)
	for i := range nodes {
		c.Servers = append(c.Servers, fmt.Sprintf("127.0.0.1:%d", port+2*i))
		c.HTTP = append(c.HTTP, fmt.Sprintf("127.0.0.1:%d", port+2*i+1))
	}
	return c, []string{"up", "--dir", c.Dir, "--nodes", strconv.Itoa(nodes), "--port", strconv.Itoa(port)}
}

// AddNodes adds nodes to the cluster.
func (c *Cluster) AddNodes(nodes int) {
	c.t.Helper()
	c.Run("cluster", "add", "--dir", c.Dir, "--nodes", strconv.Itoa(nodes))
	_, text, _ := net.SplitHostPort(c.Servers[0])
	port, err := strconv.Atoi(text)
	if err != nil {
		c.t.Fatal(err)
	}
	for range nodes {
		i := len(c.Servers)
		c.Servers = append(c.Servers, fmt.Sprintf("127.0.0.1:%d", port+2*i))
		c.HTTP = append(c.HTTP, fmt.Sprintf("127.0.0.1:%d", port+2*i+1))
	}
}

// Setenv adds a NAME=VALUE entry to the environment of later commands.
func (c *Cluster) Setenv(entry string) { c.env = append(c.env, entry) }

// Command returns an unstarted benchfs command that connects to the cluster.
func (c *Cluster) Command(args ...string) *exec.Cmd {
	cmd := exec.Command(filepath.Join(c.bin, "benchfs"), args...)
	cmd.Env = append(os.Environ(), c.env...)
	cmd.Env = append(cmd.Env, "BENCHFS_SERVER="+strings.Join(c.Servers, ","))
	return cmd
}

// Try runs benchfs and returns its stdout, stderr and exit code.
func (c *Cluster) Try(args ...string) (out, errs string, code int) {
	c.t.Helper()
	cmd := c.Command(args...)
	var o, e bytes.Buffer
	cmd.Stdout = &o
	cmd.Stderr = &e
	err := cmd.Start()
	if err == nil {
		// Kill a hung command so that the test fails and prints the logs.
		hung := time.AfterFunc(commandTimeout, func() { _ = cmd.Process.Kill() })
		err = cmd.Wait()
		hung.Stop()
	}
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		c.t.Fatalf("benchfs %s: %v", strings.Join(args, " "), err)
	}
	return o.String(), e.String(), cmd.ProcessState.ExitCode()
}

// Run runs benchfs and returns its stdout. It fails the test on a nonzero exit code.
func (c *Cluster) Run(args ...string) string {
	c.t.Helper()
	out, errs, code := c.Try(args...)
	if code != 0 {
		c.t.Fatalf("benchfs %s: exit %d\n%s", strings.Join(args, " "), code, errs)
	}
	return out
}

// Status returns the output of 'benchfs cluster status'. It retries until there is a leader,
// because the command itself does not wait for one.
func (c *Cluster) Status(flags ...string) string {
	c.t.Helper()
	args := append([]string{"cluster", "status"}, flags...)
	for end := time.Now().Add(time.Minute); time.Now().Before(end); time.Sleep(50 * time.Millisecond) {
		if out, _, code := c.Try(args...); code == 0 {
			return out
		}
	}
	return c.Run(args...)
}

// Client connects to the cluster. The client is closed when the test ends.
func (c *Cluster) Client() *client.FS {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	f, err := client.Dial(ctx, client.Config{Servers: c.Servers})
	if err != nil {
		c.t.Fatal(err)
	}
	c.t.Cleanup(func() { _ = f.Close() }) // a test may have killed the cluster
	return f
}

// Transport returns a transport with the credentials of the cluster's owner.
func (c *Cluster) Transport() *tcp.Transport {
	c.t.Helper()
	credentials, err := auth.Open(auth.Find(c.Servers))
	if err != nil {
		c.t.Fatal(err)
	}
	return tcp.New(tcp.Config{Credentials: credentials, Encryption: tcp.EncryptNever})
}

// RPC returns an RPC client that uses [Cluster.Transport]. It is closed when the test ends.
func (c *Cluster) RPC() *rpc.Client {
	calls := rpc.NewClient(rpc.ClientConfig{Transport: c.Transport()})
	c.t.Cleanup(func() { _ = calls.Close() })
	return calls
}

// Get sends an HTTP GET for path to node i.
func (c *Cluster) Get(i int, path string) (body string, code int) {
	c.t.Helper()
	hc := http.Client{Timeout: time.Minute}
	resp, err := hc.Get("http://" + c.HTTP[i] + path)
	if err != nil {
		c.t.Fatal(err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil {
		c.t.Fatal(err)
	}
	return string(b), resp.StatusCode
}

// Signal sends s to node i's daemon and reports whether the daemon was running.
func (c *Cluster) Signal(i int, s syscall.Signal) bool {
	c.t.Helper()
	pid := c.PID(i)
	if pid == 0 {
		return false
	}
	if err := syscall.Kill(pid, s); err != nil && !errors.Is(err, syscall.ESRCH) {
		c.t.Fatalf("signal to node%d, pid %d: %v", i, pid, err)
	}
	if s == syscall.SIGSTOP {
		// kill(2) returns before the threads stop, and until then the daemon still answers requests.
		for deadline := time.Now().Add(5 * time.Second); !isStopped(pid) && time.Now().Before(deadline); {
			time.Sleep(time.Millisecond)
		}
	}
	return true
}

// isStopped reports whether every thread of a process has stopped or exited.
func isStopped(pid int) bool {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/status", pid))
	for _, path := range threads {
		status, _ := os.ReadFile(path) // empty if the thread has exited
		if _, state, ok := strings.Cut(string(status), "State:\t"); ok && !strings.ContainsAny(state[:1], "TZX") {
			return false
		}
	}
	return true
}

// Kill sends SIGKILL to node i's daemon and waits for it to exit. 'benchfs up' restarts it.
func (c *Cluster) Kill(i int) {
	c.t.Helper()
	c.Signal(i, syscall.SIGKILL)
	for deadline := time.Now().Add(time.Minute); c.PID(i) != 0; time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			c.t.Fatalf("node%d is still running one minute after SIGKILL", i)
		}
	}
	for deadline := time.Now().Add(10 * time.Second); c.isExiting(i) && time.Now().Before(deadline); {
		time.Sleep(time.Millisecond)
	}
}

// isExiting reports whether node i's process has released its memory but may still hold its ports.
// This state can last while files on a slow disk are being closed.
func (c *Cluster) isExiting(i int) bool {
	// a missing file makes the next read fail
	pid, _ := os.ReadFile(filepath.Join(c.Dir, fmt.Sprintf("node%d", i), "benchfsd.pid"))
	status, err := os.ReadFile("/proc/" + strings.TrimSpace(string(pid)) + "/status")
	has := func(text string) bool { return bytes.Contains(status, []byte(text)) }
	return err == nil && !has("VmSize:") && !(has("(zombie)") && has("Threads:\t1\n"))
}

// Start starts node i's daemon, under the wrapper command if given. It does not wait for readiness.
func (c *Cluster) Start(i int, wrapper ...string) {
	c.t.Helper()
	dir := filepath.Join(c.Dir, fmt.Sprintf("node%d", i))
	log, err := os.OpenFile(filepath.Join(dir, "benchfsd.log"), os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o640)
	if err != nil {
		c.t.Fatal(err)
	}
	defer log.Close()
	wrapper = append(wrapper, filepath.Join(c.bin, "benchfsd"), dir+".toml")
	cmd := exec.Command(wrapper[0], wrapper[1:]...)
	cmd.Env = append(os.Environ(), c.env...)
	cmd.Stdout = log
	cmd.Stderr = log
	if err := cmd.Start(); err != nil {
		c.t.Fatal(err)
	}
	go func() { _ = cmd.Wait() }() // the log records the exit reason
	if err := os.WriteFile(filepath.Join(dir, "benchfsd.pid"), fmt.Append(nil, cmd.Process.Pid), 0o644); err != nil {
		c.t.Fatal(err)
	}
}

// PID returns the process ID of node i's daemon, or 0 if it is not running.
func (c *Cluster) PID(i int) int {
	text, err := os.ReadFile(filepath.Join(c.Dir, fmt.Sprintf("node%d", i), "benchfsd.pid"))
	if err != nil {
		return 0
	}
	pid, err := strconv.Atoi(strings.TrimSpace(string(text)))
	if err != nil {
		return 0
	}
	line, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
	if err != nil || !strings.Contains(string(line), c.Dir) {
		return 0 // exited; the PID may have been reused
	}
	return pid
}

// Log returns the contents of node i's log.
func (c *Cluster) Log(i int) string {
	b, err := os.ReadFile(filepath.Join(c.Dir, fmt.Sprintf("node%d", i), "benchfsd.log"))
	if err != nil {
		return err.Error()
	}
	return string(b)
}

func (c *Cluster) cleanup() {
	// If they died one at a time, the survivors would be busy with elections and failovers.
	for i := range c.Servers {
		c.Signal(i, syscall.SIGKILL)
	}
	for i := range c.Servers {
		c.Kill(i)
		log := c.Log(i)
		for _, marker := range []string{"WARNING: DATA RACE", "\npanic: ", "\nfatal error: "} {
			if at := strings.Index(log, marker); at >= 0 {
				c.t.Errorf("node%d logged a panic or data race:\n%.6000s", i, log[max(0, at-1500):])
			}
		}
		if c.t.Failed() {
			c.t.Logf("tail of node%d's log:\n%s", i, log[max(0, len(log)-8000):])
		}
	}
}
