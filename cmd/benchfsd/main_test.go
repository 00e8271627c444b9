package main

import (
	"bytes"
	"errors"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/supervised"
	"github.com/benchfs/benchfs/test/support/ports"
	"github.com/benchfs/benchfs/test/support/sandbox"
)

// TestMain runs the test binary as the daemon if BENCHFSD_MAIN is set, which avoids a second build.
func TestMain(m *testing.M) {
	if os.Getenv("BENCHFSD_MAIN") != "" {
		os.Exit(run())
	}
	sandbox.Enter()
	os.Exit(m.Run())
}

const testTimeout = 30 * time.Second

// process is a daemon running in a temporary directory.
type process struct {
	*exec.Cmd
	dir    string
	out    bytes.Buffer // stdout and stderr; read only after wait
	states *net.UnixConn
	exited chan struct{}
}

// startDaemon starts a daemon. files holds name, content pairs to create in its working directory.
func startDaemon(t *testing.T, args []string, files ...string) *process {
	t.Helper()
	p := &process{dir: t.TempDir(), exited: make(chan struct{})}
	for i := 0; i < len(files); i += 2 {
		name := filepath.Join(p.dir, files[i])
		if err := errors.Join(os.MkdirAll(filepath.Dir(name), 0o700),
			os.WriteFile(name, []byte(files[i+1]), 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	socket := filepath.Join(t.TempDir(), "notify")
	var err error
	p.states, err = net.ListenUnixgram("unixgram", &net.UnixAddr{Name: socket, Net: "unixgram"})
	if err != nil {
		t.Fatal(err)
	}
	p.Cmd = exec.Command(os.Args[0], args...)
	p.Dir = p.dir
	p.Env = append(os.Environ(), "BENCHFSD_MAIN=1", "NOTIFY_SOCKET="+socket, "WATCHDOG_USEC=200000")
	p.Stdout, p.Stderr = &p.out, &p.out
	if err := p.Start(); err != nil {
		t.Fatal(err)
	}
	go func() {
		_ = p.Wait()
		close(p.exited)
	}()
	t.Cleanup(func() {
		_ = p.Process.Kill()
		<-p.exited
		_ = p.states.Close()
	})
	return p
}

func (p *process) signal(t *testing.T, s os.Signal) {
	t.Helper()
	if err := p.Process.Signal(s); err != nil {
		t.Fatal(err)
	}
}

// waitForState waits for an sd_notify message that starts with state.
func (p *process) waitForState(t *testing.T, state string) {
	t.Helper()
	if err := p.states.SetReadDeadline(time.Now().Add(testTimeout)); err != nil {
		t.Fatal(err)
	}
	b := make([]byte, 4096)
	for {
		n, err := p.states.Read(b)
		if err != nil {
			_ = p.Process.Kill()
			<-p.exited
			t.Fatalf("no %s: %v\n%s", state, err, p.out.String())
		}
		if strings.HasPrefix(string(b[:n]), state) {
			return
		}
	}
}

// wait returns the daemon's exit code and output.
func (p *process) wait(t *testing.T) (int, string) {
	t.Helper()
	select {
	case <-p.exited:
	case <-time.After(testTimeout):
		t.Fatal("timed out waiting for the daemon to exit")
	}
	return p.ProcessState.ExitCode(), p.out.String()
}

const testConfig = "[node]\nnode_id = 'n'\n[network]\nbind_addr = '127.0.0.1:0'\n[metrics]\nhttp_addr = '127.0.0.1:0'\n"

func TestBadConfigurationStartsNothing(t *testing.T) {
	tests := []struct {
		name  string
		args  []string
		files []string
		want  []string
	}{
		{"missing file", []string{"no.toml"}, nil, []string{"open no.toml: no such file or directory"}},
		{"empty path", []string{""}, nil, []string{"configuration file path is empty"}},
		{"a directory", []string{"."}, nil, []string{"read .: is a directory"}},
		{"malformed", nil, []string{"benchfs.toml", "[node]\nnode_id = \n"}, []string{"benchfs.toml:2: "}},
		{"binary", []string{"x"}, []string{"x", "\x7fELF\x00\x01"}, []string{"x:1: "}},
		{
			"several faults",
			[]string{"c.toml"},
			[]string{
				"c.toml",
				"[node]\nlog_levl = 'info'\n[storage]\nchunk_size = 0\n[cache]\nchunk_cache_mb = 'much'\n[network]\n" +
					"peers = ['x']\n",
			},
			[]string{
				"c.toml:2: node.log_levl: unknown key; did you mean log_level?",
				"c.toml:4: storage.chunk_size: 0 is not between 1 and 134217728",
				"c.toml:6: cache.chunk_cache_mb: much is not an integer",
				"c.toml:8: network.peers: \"x\" is not HOST:PORT",
			},
		},
		{
			"the same, only checked",
			[]string{"--check-config", "c.toml"},
			[]string{"c.toml", "[storage]\nreplicas = 9\n"},
			[]string{"c.toml:2: storage.replicas: 9 is not between 1 and 3"},
		},
		{"unknown flag", []string{"--chek-config"}, nil, []string{"unknown flag: --chek-config"}},
		{"two files", []string{"a.toml", "b.toml"}, nil, []string{"accepts at most 1 arg(s), received 2"}},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			t.Parallel()
			p := startDaemon(t, tt.args, tt.files...)
			code, out := p.wait(t)
			if code != exitUsage {
				t.Errorf("exit code = %d, want %d", code, exitUsage)
			}
			lines := strings.Split(strings.TrimSpace(out), "\n")
			if len(lines) != len(tt.want) {
				t.Errorf("printed\n%s\nwant %d lines", out, len(tt.want))
			}
			for i, want := range tt.want[:min(len(lines), len(tt.want))] {
				if !strings.HasPrefix(lines[i], "benchfsd: "+want) {
					t.Errorf("line %d = %s, want %s", i+1, lines[i], want)
				}
			}
			if left, err := os.ReadDir(p.dir); err != nil || len(left) != len(tt.files)/2 {
				t.Errorf("unexpected files created: %v, %v", left, err)
			}
		})
	}
}

func TestPrintAndCheck(t *testing.T) {
	p := startDaemon(t, []string{"--print-config"}, "benchfs.toml", testConfig)
	code, out := p.wait(t)
	if code != exitOK || !strings.Contains(out, `bind_addr = "127.0.0.1:0"`) {
		t.Fatalf("--print-config = %d\n%s", code, out)
	}
	if code, out := startDaemon(t, []string{"--check-config", "c.toml"}, "c.toml", out).wait(t); code != exitOK ||
		out != "configuration ok\n" {
		t.Errorf("--check-config of the printed configuration = %d %s", code, out)
	}
	if code, out := startDaemon(t, []string{"--version"}).wait(t); code != exitOK ||
		!strings.HasPrefix(out, "benchfsd ") {
		t.Errorf("--version = %d %s", code, out)
	}
}

func TestLifecycle(t *testing.T) {
	p := startDaemon(t, nil, "benchfs.toml", testConfig)
	p.waitForState(t, "READY=1")
	p.waitForState(t, "WATCHDOG=1")

	change := func(text string) {
		if err := os.WriteFile(filepath.Join(p.dir, "benchfs.toml"), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		p.signal(t, syscall.SIGHUP)
		p.waitForState(t, "RELOADING=1\nMONOTONIC_USEC=")
		p.waitForState(t, "READY=1")
	}
	change(strings.Replace(testConfig, "[network]", "log_level = 'debug'\n[storage]\nweight = 1\n[network]", 1))
	change("[node]\nlog_level = 'loud'\n")

	p.signal(t, syscall.SIGTERM)
	p.waitForState(t, "STOPPING=1")
	code, out := p.wait(t)
	if code != exitOK {
		t.Errorf("exit code after SIGTERM = %d", code)
	}
	for _, want := range []string{
		`"msg":"configuration reloaded","changed":["node.log_level"]`,
		`"msg":"some configuration changes require a restart","keys":["storage.weight"]`,
		`"msg":"configuration reload failed; keeping previous configuration","error":"benchfs.toml:2: ` +
			`node.log_level: \"loud\" is not one of`,
		`"msg":"stopped"`,
	} {
		if !strings.Contains(out, want) {
			t.Errorf("log does not contain %s\n%s", want, out)
		}
	}
}

// Under systemd, the example configuration must work unmodified and write only to STATE_DIRECTORY.
func TestServiceWithExampleConfig(t *testing.T) {
	example, err := os.ReadFile("../../benchfs.toml.example")
	if err != nil {
		t.Fatal(err)
	}
	state := t.TempDir()
	t.Setenv("STATE_DIRECTORY", state)
	t.Setenv("BENCHFS_NETWORK_BIND_ADDR", "127.0.0.1:0")
	t.Setenv("BENCHFS_METRICS_HTTP_ADDR", "127.0.0.1:0")
	p := startDaemon(t, nil, "benchfs.toml", string(example))
	p.waitForState(t, "READY=1")
	if _, err := os.Stat(filepath.Join(state, "identity.json")); err != nil {
		t.Error(err)
	}
	if files, err := os.ReadDir(p.dir); err != nil || len(files) != 1 {
		t.Errorf("configuration directory contains %v, %v, want only benchfs.toml", files, err)
	}
}

// A recently killed daemon may still hold the port.
func TestStartWaitsForPort(t *testing.T) {
	taken, err := net.Listen("tcp", ports.Addr(t))
	if err != nil {
		t.Fatal(err)
	}
	time.AfterFunc(500*time.Millisecond, func() { _ = taken.Close() })
	startDaemon(t, nil, "benchfs.toml", strings.Replace(testConfig, "127.0.0.1:0", taken.Addr().String(), 1)).
		waitForState(t, "READY=1")
}

// Startup failures are reported in a single line.
func TestStartupErrors(t *testing.T) {
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()
	const identity = "benchfs-data/identity.json"
	tests := []struct {
		name  string
		files []string
		code  int
		want  string
	}{
		{
			"port in use",
			[]string{"benchfs.toml", strings.Replace(testConfig, "127.0.0.1:0", taken.Addr().String(), 1)},
			exitFailure,
			"address already in use",
		},
		{
			"directory of another node",
			[]string{"benchfs.toml", testConfig, identity, `{"format": 9, "node_id": "other", "instance": 1}`},
			exitFailure, `belongs to node "other"`,
		},
		{
			"directory of something else",
			[]string{"benchfs.toml", testConfig, "benchfs-data/photo.jpg", "x"},
			exitFailure, `it contains "photo.jpg"`,
		},
		{
			"file for a directory",
			[]string{"benchfs.toml", testConfig, "benchfs-data", "x"},
			exitFailure,
			"not a directory",
		},
		{"corrupt identity", []string{"benchfs.toml", testConfig, identity, "{"}, exitCorrupt, "corrupt data"},
		{"unknown failpoint", []string{"benchfs.toml", testConfig}, exitUsage, "no such point: no.such.point"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			if tt.code == exitUsage {
				if !failpoint.Enabled {
					t.Skip("requires the failpoints build tag")
				}
				t.Setenv("BENCHFS_FAILPOINTS", "no.such.point=kill")
			}
			p := startDaemon(t, nil, tt.files...)
			code, out := p.wait(t)
			if left, _ := filepath.Glob(p.dir + "/benchfs-data/*"); len(left) > len(tt.files)/2-1 {
				t.Errorf("unexpected files created: %q", left)
			}
			lines := strings.Split(strings.TrimSpace(out), "\n")
			last := lines[len(lines)-1]
			if code != tt.code || !strings.HasPrefix(last, "benchfsd: ") || !strings.Contains(last, tt.want) {
				t.Errorf("exit code %d, want %d and %q\n%s", code, tt.code, tt.want, out)
			}
		})
	}
}

// The log is usually on the disk that is full, so only the exit status can tell.
func TestFullDiskHasItsOwnExitStatus(t *testing.T) {
	if !failpoint.Enabled {
		t.Skip("requires the failpoints build tag")
	}
	// The log fails at its first write, or after the node has started.
	for _, action := range []string{"error(ENOSPC)", "3*off->error(ENOSPC)"} {
		t.Setenv("BENCHFS_FAILPOINTS", "metadata.log.before-write="+action)
		p := startDaemon(t, nil, "benchfs.toml", testConfig)
		if code, out := p.wait(t); code != supervised.ExitDiskFull {
			t.Errorf("%s: exit code %d, want %d\n%s", action, code, supervised.ExitDiskFull, out)
		}
	}
}

func TestLogLevels(t *testing.T) {
	f, err := os.Create(filepath.Join(t.TempDir(), "log"))
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	log, level := newLogger(f, "trace")
	for _, at := range []string{"trace", "debug", "info", "warn", "error"} {
		level.SetLevel(parseLevel(at))
		for range 1000 {
			log.Log(traceLevel, "request")
			log.Warn("fault")
		}
	}
	b, err := os.ReadFile(f.Name())
	if err != nil {
		t.Fatal(err)
	}
	// Only messages at info level and above are sampled.
	traces, warnings := strings.Count(string(b), `"level":"trace"`), strings.Count(string(b), `"level":"warn"`)
	if traces != 1000 || warnings < 100 || warnings > 2000 {
		t.Errorf("%d traces and %d warnings", traces, warnings)
	}
}

func TestSecondSignalAbortsShutdown(t *testing.T) {
	log, level := newLogger(os.Stderr, "error")
	d := &daemon{log: log, level: level, stop: make(chan os.Signal, 1)}
	d.stop <- syscall.SIGINT
	cancelled := false
	err := d.shutdown(func() { cancelled = true }, syscall.SIGINT, make(chan error))
	if err == nil || !cancelled {
		t.Errorf("shutdown = %v, cancelled %v", err, cancelled)
	}
	if code := exitCode(&nodeError{errors.Join(err)}); code != exitFailure {
		t.Errorf("exit code = %d", code)
	}
}
