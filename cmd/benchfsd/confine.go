package main

import (
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/landlock-lsm/go-landlock/landlock"
	ll "github.com/landlock-lsm/go-landlock/landlock/syscall"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/config"
	"github.com/benchfs/benchfs/internal/telemetry/access"
)

// Rights below a directory. None is to start programs: the daemon starts none.
const (
	mayRead  = ll.AccessFSReadFile | ll.AccessFSReadDir
	mayWrite = mayRead | ll.AccessFSWriteFile | ll.AccessFSTruncate | ll.AccessFSMakeReg | ll.AccessFSMakeDir | ll.AccessFSRemoveFile | ll.AccessFSRemoveDir |
		ll.AccessFSRefer
)

// system has what the libraries read of a machine: its resolver, certificates and time zones, and what the kernel tells.
var system = []string{"/etc", "/usr", "/nix/store", "/var/lib/ca-certificates", "/proc", "/sys"}

// confine takes from this process, for good, whatever it does not need of the file system: whoever gets it to do his will finds no
// other data on this machine. What is to be written has to exist.
func confine(path string, cfg *config.Config, log *zap.Logger) {
	if !cfg.Node.Confine || cfg.Network.Transport == "ucx" { // UCX uses devices and files of its own choice
		log.Info("not confined to its directories")
		return
	}
	if v, err := ll.LandlockGetABIVersion(); err != nil || v < 2 { // the first cannot move files between directories
		log.Info("not confined to its directories: the kernel has no Landlock, or an old one", zap.Int("version", v))
		return
	}
	writes, reads := written(cfg), read(path, cfg)
	err := landlock.V5.BestEffort().RestrictPaths(
		landlock.PathAccess(mayWrite, writes...),
		landlock.PathAccess(mayRead, slices.Concat(system, reads)...).IgnoreIfMissing(),
	)
	if err != nil {
		log.Warn("not confined to its directories", zap.Error(err))
		return
	}
	log.Info("confined to its directories", zap.Strings("writes", writes), zap.Strings("reads", reads))
}

// written returns the directories that hold data. Some of what lies there may be a link to another disk.
func written(cfg *config.Config) []string {
	dirs := []string{cfg.Node.DataDir}
	for _, d := range cfg.Storage.Dirs {
		if !filepath.IsAbs(d) {
			d = filepath.Join(cfg.Node.DataDir, d)
		}
		dirs = append(dirs, d)
	}
	for _, d := range slices.Clone(dirs) {
		inside, _ := os.ReadDir(d) // the node has opened it
		for _, e := range inside {
			link := filepath.Join(d, e.Name())
			if s, err := os.Stat(link); err == nil && s.IsDir() && e.Type()&os.ModeSymlink != 0 {
				dirs = append(dirs, link)
			}
		}
	}
	return dirs
}

// read returns the directories of the files that the configuration names. Whoever changes such a file puts a new one in its place, so
// the directory counts, and the one where it really is.
func read(path string, cfg *config.Config) (dirs []string) {
	n, m := cfg.Network, cfg.Metrics
	files := []string{path, n.TLSCert, n.TLSKey, n.TLSCA, n.SecretFile, m.WebConfig, m.ForwardConfig, "/etc/resolv.conf", os.Getenv("SSL_CERT_FILE")}
	if path == "" {
		files[0] = config.DefaultFile
	}
	if a, err := access.Open(m.WebConfig, zap.NewNop()); err == nil {
		files = append(files, a.Files()...)
	}
	for _, pattern := range m.Rules {
		for strings.ContainsAny(filepath.Dir(pattern), `*?[\`) {
			pattern = filepath.Dir(pattern)
		}
		files = append(files, pattern)
	}
	if home, err := os.UserHomeDir(); err == nil && m.Archive != "" {
		files = append(files, filepath.Join(home, ".aws", "credentials"), os.Getenv("AWS_SHARED_CREDENTIALS_FILE"), os.Getenv("AWS_WEB_IDENTITY_TOKEN_FILE"))
	}
	for _, f := range files {
		if f == "" {
			continue
		}
		dirs = append(dirs, filepath.Dir(f))
		if real, err := filepath.EvalSymlinks(f); err == nil {
			dirs = append(dirs, filepath.Dir(real))
		}
	}
	slices.Sort(dirs)
	return slices.Compact(dirs)
}
