// Package storage starts the real file systems and S3 servers that destinations are tested on. It needs root, and
// TestMain must enter the sandbox. 'test/scripts/deps storage' installs the programs. A missing one fails the test,
// since a skipped destination would pass for a tested one.
package storage

import (
	"cmp"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/test/support/hosts"
	"github.com/benchfs/benchfs/test/support/sandbox"
)

// Kind is a kind of storage, with what BenchFS must say about it at the start of a job.
type Kind struct {
	Name    string
	IsS3    bool
	Limits  store.Limits
	Refusal string // a part of the error, if a drain must be refused

	// LosesMarkers means that only the manifest, and so a restore, has the attributes of directories.
	LosesMarkers bool

	// IsLayer means that it only serves a local directory, which [Kind.StartOver] can choose.
	IsLayer bool

	start func(*Server)
}

const (
	unsignedSeconds = store.NoExactMtimes | store.NoEarlyMtimes
	sshfsLimits     = unsignedSeconds | store.NoSymlinkMtimes | store.NoHardLinks | store.NoFIFOs
)

var kinds = []Kind{
	{Name: "tmpfs", start: (*Server).startTmpfs},
	{Name: "minio", start: (*Server).startMinIO, IsS3: true},
	{Name: "ext4", start: (*Server).startExt4},
	{Name: "moosefs", start: (*Server).startMooseFS, Limits: unsignedSeconds},
	{Name: "minio-versioned", start: (*Server).startVersionedMinIO, IsS3: true},
	{Name: "sshfs", start: (*Server).startSSHFSAsAdvised, Limits: sshfsLimits, IsLayer: true},
	{Name: "bindfs", start: (*Server).startBindFS, IsLayer: true},
	{Name: "seaweedfs", start: (*Server).startSeaweedFS, IsS3: true, LosesMarkers: true},
	{Name: "sshfs-cached", start: func(s *Server) { s.startSSHFS("dir_cache=yes") }, Refusal: "dir_cache=no"},
	{Name: "sshfs-contained", start: (*Server).startContainedSSHFS, Refusal: "no_contain_symlinks"},
	{Name: "rclone", start: (*Server).startRclone, IsS3: true, Refusal: "use a server that supports this"},
	{Name: "nfs", start: (*Server).startNFS},
}

// Find returns the kind with a name.
func Find(t *testing.T, name string) Kind {
	i := slices.IndexFunc(kinds, func(k Kind) bool { return k.Name == name })
	if i < 0 {
		t.Fatalf("there is no storage %q; see test/support/storage", name)
	}
	return kinds[i]
}

// Select returns the kinds that BENCHFS_TEST_STORAGE names. "all" stands for all but NFS, which needs a guest. Without
// the variable, they are those that need no more than the other tests.
func Select(t *testing.T) (selected []Kind) {
	names := cmp.Or(os.Getenv("BENCHFS_TEST_STORAGE"), "tmpfs minio")
	if names == "all" {
		return slices.DeleteFunc(slices.Clone(kinds), func(k Kind) bool { return k.Name == "nfs" })
	}
	for name := range strings.FieldsSeq(names) {
		selected = append(selected, Find(t, name))
	}
	return selected
}

// numClients is the number of hosts in a test.
const numClients = 3

// Server is running storage. The top of a file system belongs to [sandbox.UserID].
type Server struct {
	Kind
	Clients []string      // the mount points of a file system, one for each host and each with its own caches
	Direct  string        // shows the same files without any cache
	S3      *minio.Client // its bucket and keys are those of package s3server

	t   *testing.T
	dir string
}

// Start runs the storage until the test ends. For S3, it exports the credentials.
func (k Kind) Start(t *testing.T) *Server { return k.StartOver(t, "") }

// StartOver is Start for a layer that is to serve an existing directory, such as one on a disk that can be filled.
func (k Kind) StartOver(t *testing.T, files string) *Server {
	sandbox.NeedRoot(t, "mount file systems")

	// The directories of t.TempDir are closed to other users.
	dir, err := os.MkdirTemp("", k.Name)
	s := &Server{Kind: k, Direct: files, t: t, dir: dir}
	s.must(err)
	s.must(os.Chmod(dir, 0o755))
	t.Cleanup(func() { _ = os.RemoveAll(dir) }) // the sandbox reports what is left

	k.start(s)
	if !k.IsS3 {
		s.must(os.Chown(s.Direct, sandbox.UserID, sandbox.UserID))
	}
	return s
}

// HostDir is where hosts see a file system. It is outside the temporary directory, so [hosts.Host.Reset] leaves it.
const HostDir = "/mnt"

// Bind gives each of the first three hosts its own client at [HostDir].
func (s *Server) Bind(site *hosts.Site) error {
	for i, dir := range s.Clients {
		if err := site.Hosts[i].Bind(dir, HostDir); err != nil {
			return err
		}
	}
	return nil
}

func (s *Server) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatalf("start %s: %v", s.Name, err)
	}
}

// newShell returns a script that runs in the server's directory, and appends its output to the log there.
func (s *Server) newShell(script string) *exec.Cmd {
	cmd := exec.Command("sh", "-ec", "PATH=$PATH:/usr/sbin:/sbin; exec >>log 2>&1\n"+script)
	cmd.Dir = s.dir
	return cmd
}

func (s *Server) run(script string) {
	if err := s.newShell(script).Run(); err != nil {
		s.fail(script, err)
	}
}

func (s *Server) fail(what string, err error) {
	log, _ := os.ReadFile(s.dir + "/log")
	s.t.Fatalf("start %s: %s: %v\n%s", s.Name, what, err, log[max(0, len(log)-4000):])
}

// spawn runs a command line until the test ends, and returns its process ID.
func (s *Server) spawn(command string) int {
	s.run("command -v " + strings.Fields(command)[0])
	cmd := s.newShell("exec " + command)
	s.must(cmd.Start())
	s.t.Cleanup(func() {
		_ = cmd.Process.Kill() // may have exited already
		_ = cmd.Wait()         // reports the signal
	})
	return cmd.Process.Pid
}

func (s *Server) await(what string, try func() error) {
	for start := time.Now(); ; time.Sleep(100 * time.Millisecond) {
		err := try()
		if err == nil {
			return
		}
		if time.Since(start) > 2*time.Minute {
			s.fail(what, err)
		}
	}
}

func (s *Server) awaitScript(script string) {
	s.await(script, func() error { return s.newShell(script).Run() })
}
