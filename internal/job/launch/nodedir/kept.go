package nodedir

import (
	"context"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/job/hardware"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

// measureTimeout is how long the sizes of kept data may delay a job's start.
const measureTimeout = 500 * time.Millisecond

// jobDirPattern matches the names from [Job.listDataDirs]. Anything else in /tmp may be a mount that hangs.
var jobDirPattern = regexp.MustCompile(`^benchfs-(.*-)?[a-z2-7]{10}$`)

// FindKept returns what this user's dead jobs have left beside this job's directories. That only serves a note, so
// whatever cannot be read is left out.
func (d *Dir) FindKept(ctx context.Context) (kept []control.KeptDir) {
	ctx, cancel := context.WithTimeout(ctx, measureTimeout)
	defer cancel()
	for _, node := range d.listKeptNodes() {
		kept = append(kept, measureKept(ctx, node))
	}
	return kept
}

// listKeptNodes returns the nodes' directories of this user's dead jobs.
func (d *Dir) listKeptNodes() (nodes []string) {
	for _, own := range append([]string{d.Plan.Dir}, d.Plan.ExtraDirs...) {
		// A shared file system may not show the locks of other hosts, whose running jobs would then seem dead.
		scratch := filepath.Dir(own)
		if f, err := hardware.FindFileSystem(scratch); err != nil || f.Shared != "" {
			continue
		}
		entries, _ := os.ReadDir(scratch)
		for _, e := range entries {
			dir := filepath.Join(scratch, e.Name())
			if dir == own || !jobDirPattern.MatchString(e.Name()) || checkPrivateDir(dir) != nil {
				continue
			}
			nodes = append(nodes, listDeadNodes(dir)...)
		}
	}
	return nodes
}

// listDeadNodes returns the nodes' directories in that of a job, or nil if any is in use.
func listDeadNodes(dir string) (nodes []string) {
	entries, _ := os.ReadDir(dir)
	for _, e := range entries {
		// A node that is starting takes its lock before it makes these files. An extra drive, which is never locked,
		// has no identity, and a service has no mark.
		node := filepath.Join(dir, e.Name())
		_, markErr := os.Stat(filepath.Join(node, JobMarkName))
		_, identityErr := os.Stat(filepath.Join(node, DataName, "identity.json"))
		if markErr != nil || identityErr != nil {
			continue
		}
		if !localcluster.IsUnlocked(node) {
			return nil
		}
		nodes = append(nodes, node)
	}
	return nodes
}

func measureKept(ctx context.Context, node string) control.KeptDir {
	const blockBytes = 512 // see stat(2)
	k := control.KeptDir{Path: node}
	for _, dir := range append(ReadDriveLinks(node), node) {
		err := filepath.Walk(dir, func(_ string, info fs.FileInfo, err error) error {
			if err != nil {
				return err
			}
			k.Bytes += info.Sys().(*syscall.Stat_t).Blocks * blockBytes
			return ctx.Err()
		})
		k.IsPartial = k.IsPartial || err != nil
	}
	return k
}
