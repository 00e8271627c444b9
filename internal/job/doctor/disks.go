package doctor

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"os"
	"path/filepath"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/bytesize"
)

const (
	// lowSpace, in bytes, is a judgment of what leaves a node too little for its logs, metrics and some data.
	lowSpace = 1 << 30
	// slowSync is a flush time at which Raft starts to miss its heartbeats and every create is slow.
	slowSync = 100 * time.Millisecond

	// syncProbes is a judgment too. The shortest time counts, so that one stall of a busy host causes no warning.
	syncProbes = 3
)

// sharedFileSystems are those that other hosts may use too, by statfs(2) magic number.
var sharedFileSystems = map[uint32]string{
	unix.NFS_SUPER_MAGIC: "NFS", unix.CEPH_SUPER_MAGIC: "CephFS", unix.SMB2_SUPER_MAGIC: "SMB",
	unix.FUSE_SUPER_MAGIC: "FUSE", 0x0bd00bd0: "Lustre", 0x47504653: "GPFS", 0x19830326: "BeeGFS",
}

func (e *examination) checkDisks(ctx context.Context) {
	data := e.cfg.Node.DataDir
	e.checkDisk(data, "node.data_dir")
	targets := map[uint64]string{} // by device
	for _, dir := range e.cfg.Storage.Dirs {
		if !filepath.IsAbs(dir) {
			dir = filepath.Join(data, dir)
		}
		var st unix.Stat_t
		if ctx.Err() != nil || !e.checkDisk(dir, "storage.dirs") || unix.Stat(findExisting(dir), &st) != nil {
			continue
		}
		if other, ok := targets[st.Dev]; ok {
			e.add(Warning, "Check that each disk is mounted, and list one directory per disk in storage.dirs.",
				"%s and %s are on the same file system, so its capacity counts twice", other, dir)
		}
		targets[st.Dev] = dir
	}
}

// findExisting returns dir, or the ancestor in which a node would create it.
func findExisting(dir string) string {
	for {
		if _, err := os.Stat(dir); !errors.Is(err, os.ErrNotExist) || dir == filepath.Dir(dir) {
			return dir
		}
		dir = filepath.Dir(dir)
	}
}

// checkDisk examines the directory that a key names, and reports whether it is writable.
func (e *examination) checkDisk(dir, key string) bool {
	// The directory is not created, since the check must leave nothing behind. A real write finds what permission
	// bits do not show, such as a quota or a read-only mount.
	existing := findExisting(dir)
	elapsed, err := e.measureSync(existing)
	var st unix.Statfs_t
	if err == nil {
		err = unix.Statfs(existing, &st)
	}
	switch {
	case errors.Is(err, unix.ENOSPC), errors.Is(err, unix.EDQUOT):
		e.add(Failed, "Free some space, or choose another directory in "+key+".", "%s is full: %v", dir, err)
		return false
	case err != nil:
		e.add(Failed, "Run the checks as the node's user, make the directory writable, or choose another in "+key+".",
			"cannot write to %s: %v", dir, err)
		return false
	}

	free := st.Bavail * uint64(st.Bsize)
	kind := uint32(st.Type)
	e.pass("%s has %s free and flushes in %v", dir, bytesize.Format(int64(free)), elapsed.Round(10*time.Microsecond))

	// A file system that reports no size at all, such as ramfs, is not full.
	if free < lowSpace && st.Blocks > 0 {
		e.add(Warning, "Free some space, or choose another directory in "+key+".", "%s is nearly full", dir)
	}
	if name := sharedFileSystems[kind]; name != "" {
		e.add(Warning, "Choose a directory on a local disk in "+key+".",
			"%s is on %s, which is slow and may fail for several nodes at once", dir, name)
	}

	// An ephemeral cluster does not wait for flushes, and is not expected to survive a reboot, so the last two
	// warnings do not apply to it.
	if e.cfg.Cluster.Durability == "ephemeral" {
		return true
	}
	if kind == unix.TMPFS_MAGIC || kind == unix.RAMFS_MAGIC {
		e.add(Warning, `Choose a directory on a disk in `+key+`, or set cluster.durability = "ephemeral".`,
			"%s is in memory and does not survive a reboot", dir)
	}
	if elapsed > slowSync {
		e.add(Warning, `Use a faster or less busy disk, or set cluster.durability = "ephemeral" for scratch data.`,
			"%s flushes slowly", dir)
	}
	return true
}

// measureSync returns the shortest of a few times to write and flush a sector in dir.
func (e *examination) measureSync(dir string) (shortest time.Duration, err error) {
	name := filepath.Join(dir, ".benchfs-doctor-"+rand.Text())
	f, err := e.fs.OpenFile(name, os.O_RDWR|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return 0, err
	}
	defer f.Close()

	// The name is removed at once, so that a kill does not leave it behind. A node refuses a directory with foreign
	// files.
	if err := e.fs.Remove(name); err != nil {
		return 0, err
	}
	for range syncProbes {
		start := time.Now()
		if _, err := f.WriteAt(make([]byte, 4096), 0); err != nil {
			return 0, err
		}
		if err := f.Sync(); err != nil {
			return 0, err
		}
		elapsed := time.Since(start)

		// cmp.Or replaces the initial zero, which would otherwise always be the minimum.
		shortest = min(cmp.Or(shortest, elapsed), elapsed)
	}
	return shortest, nil
}
