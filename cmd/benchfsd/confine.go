package main

import (
	"debug/elf"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/landlock-lsm/go-landlock/landlock"
	ll "github.com/landlock-lsm/go-landlock/landlock/syscall"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/metrics/access"
	"github.com/benchfs/benchfs/transport/ucx/helper"
)

// Landlock access rights.
const (
	readAccess  = ll.AccessFSReadFile | ll.AccessFSReadDir
	writeAccess = ll.AccessFSWriteFile | ll.AccessFSTruncate | ll.AccessFSMakeReg | ll.AccessFSMakeDir |
		ll.AccessFSRemoveFile | ll.AccessFSRemoveDir | ll.AccessFSRefer
)

// systemDirs are read by libraries for resolver settings, CA certificates, time zones and kernel
// statistics.
var systemDirs = []string{"/etc", "/usr", "/nix/store", "/var/lib/ca-certificates", "/proc", "/sys"}

// applySandbox irreversibly restricts file system access with Landlock, so that a compromised
// daemon cannot reach unrelated data. All writable directories must already exist.
func applySandbox(path string, cfg *config.Config, log *zap.Logger) {
	if !cfg.Node.Confine {
		log.Info("file system sandbox disabled: node.confine is off")
		return
	}

	// The sandbox is a second line of defense, and many clusters run kernels without it, so the node also starts
	// unconfined. ABI 1 is of no use, because it forbids all renames between directories.
	if v, err := ll.LandlockGetABIVersion(); err != nil || v < 2 {
		log.Warn("file system sandbox disabled: kernel lacks Landlock ABI 2 or later", zap.Int("version", v))
		return
	}

	writes := writableDirs(cfg)
	reads := readableDirs(path, cfg)

	// Children inherit the sandbox, and it can never be widened. So it must already admit what they will need: the
	// metrics store is this binary, and the UCX helper has its own libraries and devices.
	programs := listExecutables(ownBinary)
	var devices []string
	if program, err := helper.Find(); err == nil && cfg.Network.Transport == "ucx" {
		programs = append(programs, listExecutables(program)...)
		devices = []string{helper.DeviceDir}
		reads = append(reads, helper.ListDirs(program)...)
	}

	// Most paths exist only on some hosts. A writable directory is not optional: leaving it out would give a node
	// that cannot store data there.
	// ABI 5 also restricts ioctl on devices, which RDMA needs. BestEffort drops the rights that an older kernel
	// does not know. Only paths are restricted, so the network is unaffected.
	err := landlock.V5.BestEffort().RestrictPaths(
		landlock.RWFiles(devices...).WithIoctlDev().IgnoreIfMissing(),
		landlock.PathAccess(readAccess|writeAccess, writes...),
		landlock.PathAccess(ll.AccessFSReadFile|ll.AccessFSExecute, programs...).IgnoreIfMissing(),
		landlock.PathAccess(readAccess, slices.Concat(systemDirs, reads)...).IgnoreIfMissing(),
	)
	if err != nil {
		log.Warn("file system sandbox setup failed; running unconfined", zap.Error(err))
		return
	}
	log.Info("file system sandbox enabled", zap.Strings("writes", writes), zap.Strings("reads", reads))
}

// listExecutables returns the files that the kernel executes to start a program: that and its dynamic linker, if any.
func listExecutables(program string) []string {
	files := []string{program}
	binary, err := elf.Open(program)
	if err != nil {
		return files
	}
	defer binary.Close()
	for _, p := range binary.Progs {
		if p.Type == elf.PT_INTERP {
			path, _ := io.ReadAll(p.Open()) // with an incomplete path, the program cannot start
			files = append(files, strings.TrimRight(string(path), "\x00"))
		}
	}
	return files
}

// restrictWrites narrows the sandbox that the metrics store has inherited, so that it can modify only dir.
func restrictWrites(dir string) error {
	rules := landlock.Config{HandledAccessFS: writeAccess | ll.AccessFSExecute}.BestEffort()
	return rules.RestrictPaths(landlock.PathAccess(writeAccess, dir))
}

// writableDirs returns the data directory, the targets, and any directory symlinks directly inside
// them, which may point to other disks.
func writableDirs(cfg *config.Config) []string {
	dirs := []string{cfg.Node.DataDir}
	for _, d := range cfg.Storage.Dirs {
		if !filepath.IsAbs(d) {
			d = filepath.Join(cfg.Node.DataDir, d)
		}
		dirs = append(dirs, d)
	}
	for _, d := range slices.Clone(dirs) {
		inside, _ := os.ReadDir(d) // already opened successfully by the node
		for _, e := range inside {
			link := filepath.Join(d, e.Name())
			if s, err := os.Stat(link); err == nil && s.IsDir() && e.Type()&os.ModeSymlink != 0 {
				dirs = append(dirs, link)
			}
		}
	}
	return dirs
}

// readableDirs returns the parent directories of all files the configuration refers to, before and
// after resolving symlinks. Access is granted per directory because such files are usually updated
// by rename.
func readableDirs(path string, cfg *config.Config) (dirs []string) {
	n := cfg.Network
	m := cfg.Metrics
	files := []string{path, n.TLSCert, n.TLSKey, n.TLSCA, n.SecretFile, m.WebConfig, m.ForwardConfig}
	files = append(files, "/etc/resolv.conf", os.Getenv("SSL_CERT_FILE"))
	if path == "" {
		// The file may not exist yet, but a reload looks for it.
		files[0] = config.DefaultFile
	}

	// The access control file names further files.
	if a, err := access.Open(m.WebConfig, zap.NewNop()); err == nil {
		files = append(files, a.Files()...)
	}

	// Rule files can appear later, so the access covers the deepest directory without a wildcard.
	for _, pattern := range m.Rules {
		for strings.ContainsAny(filepath.Dir(pattern), `*?[\`) {
			pattern = filepath.Dir(pattern)
		}
		files = append(files, pattern)
	}

	// Only the archive uses S3. Without it, the daemon has no reason to see the user's keys.
	if home, err := os.UserHomeDir(); err == nil && m.Archive != "" {
		files = append(files, filepath.Join(home, ".aws", "credentials"), os.Getenv("AWS_SHARED_CREDENTIALS_FILE"),
			os.Getenv("AWS_WEB_IDENTITY_TOKEN_FILE"), os.Getenv("AWS_CONFIG_FILE"), os.Getenv("AWS_CA_BUNDLE"))
	}

	// Landlock checks where a file really is. /etc/resolv.conf is in the list for that reason: it is often a link
	// into /run.
	for _, f := range files {
		if f == "" {
			continue
		}
		dirs = append(dirs, filepath.Dir(f))
		if real, err := filepath.EvalSymlinks(f); err == nil {
			dirs = append(dirs, filepath.Dir(real))
		}
	}

	caches, _ := m.ParseNginxCaches() // already validated
	for _, c := range caches {
		dirs = append(dirs, c.Dir)
	}
	slices.Sort(dirs)
	return slices.Compact(dirs)
}
