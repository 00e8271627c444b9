package nodedir

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

// Names in a node's directory. The daemon's configuration is DataName + ".toml".
const (
	DataName     = "data"
	MountLogName = "mount.log"
	ProfileName  = "profile.json"
	JobMarkName  = "job" // tells a job's data from that of 'benchfs up', which must never be removed
)

// SecretPrefix starts the name of a job's secret in the cluster's directory. Each run has its own.
const SecretPrefix = "secret-"

// Dir is a node's locked directory inside the cluster's.
type Dir struct {
	Plan control.Plan
	Path string
	lock *os.File // nil if the plan is Prepared
}

// Open creates and locks the node's directory, and saves the secret.
func Open(p control.Plan) (_ *Dir, err error) {
	d := &Dir{Plan: p, Path: filepath.Join(p.Dir, p.Node)}

	// The coordinator has locked the whole cluster, and the directory is the daemon's own.
	if p.Prepared {
		return d, nil
	}

	// These checks precede the creation of anything. With a mistyped path or a wiped disk, a salvage run would
	// otherwise start an empty cluster, and its stage-out would succeed.
	identity := filepath.Join(d.Path, DataName, "identity.json")
	if _, err := os.Stat(identity); p.Mode == control.ModeSalvage && err != nil {
		return nil, fmt.Errorf("no data to salvage: %w", err)
	}

	// A salvage run ends by removing the data, which must never happen to a cluster of 'benchfs up'.
	if _, err := os.Stat(filepath.Join(d.Path, JobMarkName)); p.Mode == control.ModeSalvage && err != nil {
		return nil, fmt.Errorf("%s was not created by 'benchfs run'; restart it with 'benchfs up'", p.Dir)
	}

	// Peers are set if this agent is relaunched in a running job. If a reboot has wiped the directory, a new daemon
	// would take the old one's name and address without its chunks or its Raft log.
	if _, err := os.Stat(filepath.Join(d.Path, JobMarkName)); p.State.Peers != nil && err != nil {
		return nil, fmt.Errorf("the node has lost the job's data: %w", err)
	}

	if p.Mode == control.ModeSalvage {
		if err := d.checkOwnsDrives(); err != nil {
			return nil, err
		}
	}

	if err := MakePrivateDir(p.Dir); err != nil {
		return nil, err
	}
	if err := os.MkdirAll(d.Path, 0o700); err != nil {
		return nil, err
	}

	// The lock keeps a second agent, such as that of a salvage run while the job still runs, from using or removing the
	// data. It is per node, because local nodes and hosts with a shared file system have the same p.Dir.
	d.lock, err = localcluster.Lock(d.Path)
	if err != nil {
		return nil, err
	}

	// Only a new job marks its directory; see JobMarkName. A relaunched agent must keep what addDrives wrote there.
	if err = SaveSecret(p.SecretFile, p.Secret); err == nil && p.Mode == control.ModeJob {
		mark := filepath.Join(d.Path, JobMarkName)
		if _, err = os.Stat(mark); err != nil {
			err = errors.Join(d.SaveAttempt(false), os.WriteFile(mark, nil, 0o600))
		}
	}
	if err != nil {
		// close releases the lock, but removes the directory only if it is empty, so data to be salvaged is safe.
		return nil, errors.Join(err, d.Close())
	}

	// A relaunched agent must neither replace a drive that has lost its data, nor remove the others.
	if p.Mode == control.ModeJob && p.State.Hello.Node == "" {
		if err := d.addDrives(); err != nil {
			return nil, errors.Join(fmt.Errorf("--scratch: %w", err), d.Remove(), d.Close())
		}
	}
	return d, nil
}

// Remove removes the node's data, and the secrets of earlier runs that were killed.
func (d *Dir) Remove() error {
	entries, _ := os.ReadDir(d.Plan.Dir) // RemoveAll reports what matters
	for _, e := range entries {
		name := filepath.Join(d.Plan.Dir, e.Name())
		if strings.HasPrefix(e.Name(), SecretPrefix) && name != d.Plan.SecretFile {
			_ = os.Remove(name)
		}
	}

	// The links go last, so that a relaunched agent can finish the removal.
	err := d.removeDrives()
	return errors.Join(err, os.RemoveAll(d.Path))
}

// Close releases the lock, and removes a job's secret. It keeps any data.
func (d *Dir) Close() error {
	if d.Plan.Prepared {
		return nil
	}
	_ = os.Remove(d.Path) // only if it is empty
	if d.Plan.Mode != control.ModeService {
		RemoveSecret(d.Plan.SecretFile)
	}
	return d.lock.Close()
}

// MakePrivateDir creates dir for this user alone. Its parent is often world-writable, so a directory
// that exists must be one that another user cannot have prepared.
func MakePrivateDir(dir string) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	return checkPrivateDir(dir)
}

func checkPrivateDir(dir string) error {
	info, err := os.Lstat(dir)
	if err != nil {
		return err
	}
	if !info.IsDir() || int(info.Sys().(*syscall.Stat_t).Uid) != os.Geteuid() || info.Mode()&0o022 != 0 {
		return fmt.Errorf("%s must be a directory that you own and that others cannot write to", dir)
	}
	return nil
}

// SaveSecret creates a file with mode 0600, atomically because nodes may share it. An existing file
// must have the same contents.
func SaveSecret(name, secret string) error {
	// An agent that finds the file must be able to start without writing, since the disk may be full by then.
	if old, err := os.ReadFile(name); err == nil && string(old) == secret {
		return nil
	}

	// Another node must never read a partial secret, so the file is complete before it gets its name. Unlike a
	// rename, a link does not replace a secret that running daemons may be using.
	f, err := os.CreateTemp(filepath.Dir(name), ".secret")
	if err != nil {
		return err
	}
	defer os.Remove(f.Name())

	// The file is not synced. It is a copy of what the coordinator sends, and one left corrupt by a crash is
	// reported below instead of being used.
	_, err = f.WriteString(secret)
	if err = errors.Join(err, f.Close()); err != nil {
		return err
	}
	if err = os.Link(f.Name(), name); !errors.Is(err, fs.ErrExist) {
		return err
	}

	// The file exists. That is fine if another node has just saved the same secret.
	old, err := os.ReadFile(name)
	if err == nil && string(old) != secret {
		err = fmt.Errorf("%s differs from the launching host's: copy it to that host", name)
	}
	return err
}

// RemoveSecret removes a job's secret, and its directory if that is then empty. Every process of the
// job does so when it exits, so errors are expected.
func RemoveSecret(name string) {
	_ = os.Remove(name)
	_ = os.Remove(filepath.Dir(name))
}
