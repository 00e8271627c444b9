package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/tsdb"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/metrics/admission"
)

// Config.MaxBytes is divided into eighths: five for blocks and snapshots, and one each for samples
// that are not yet in blocks, for the WAL that lagging destinations need, and for the block that is
// being written.

const (
	walDir       = "journal"
	snapshotsDir = "snapshots"
	corruptDir   = "corrupt"
)

// diskBudget measures and limits the store's use of its file system, in bytes.
type diskBudget struct {
	*env
	walBytes func() int64
	files    atomic.Int64 // everything but the WAL, as last measured
	pinned   atomic.Int64 // part of files that only snapshots refer to
}

type blockSet = map[ulid.ULID]struct{}

// measure updates files and pinned. Files that vanish meanwhile are ignored.
func (u *diskBudget) measure() {
	seen := map[uint64]bool{} // snapshots consist of hard links
	measure := func(root string) (bytes int64) {
		_ = filepath.WalkDir(root, func(name string, d fs.DirEntry, err error) error {
			if err != nil {
				return nil
			} else if name != root && (d.Name() == walDir || d.Name() == snapshotsDir) {
				// The WAL reports its own, current size through walBytes. The snapshots get a second walk, of which
				// their directory is the root.
				return fs.SkipDir
			}
			if info, err := d.Info(); err == nil && !d.IsDir() && !seen[info.Sys().(*syscall.Stat_t).Ino] {
				seen[info.Sys().(*syscall.Stat_t).Ino] = true
				bytes += info.Size()
			}
			return nil
		})
		return bytes
	}

	// The live files come first, so that a file with links in both places counts as live. What remains is the space
	// that deleting the snapshots would free.
	//
	// The trailing slash makes WalkDir follow the directory if it is a symbolic link.
	live := measure(u.cfg.Blocks + string(filepath.Separator))
	pinned := measure(filepath.Join(u.cfg.Blocks, snapshotsDir))
	u.files.Store(live + pinned)
	u.pinned.Store(pinned)
}

func (u *diskBudget) bytes() int64 { return u.files.Load() + u.walBytes() }

// evictCorruptBlocks deletes quarantined blocks, oldest first, while the store exceeds its disk budget.
func (u *diskBudget) evictCorruptBlocks() {
	dir := filepath.Join(u.cfg.Blocks, corruptDir)
	entries, _ := os.ReadDir(dir) // usually missing; ULIDs sort by age
	for _, e := range entries {
		if u.bytes() <= u.cfg.MaxBytes {
			return
		}
		name := filepath.Join(dir, e.Name())
		err := os.RemoveAll(name)
		u.log.Warn("metrics store is over its disk budget; deleting a corrupt block",
			zap.String("dir", name), zap.Error(err))
		u.measure()
	}
}

// checkFreeSpace returns an error if less than MinFreeBytes are free.
func (u *diskBudget) checkFreeSpace() error { return u.requireFreeSpace(u.cfg.MinFreeBytes) }

func (u *diskBudget) requireFreeSpace(bytes int64) error {
	free, _, walErr := u.cfg.FS.Free(u.cfg.Dir)
	blocks, _, blocksErr := vfs.OS.Free(u.cfg.Blocks)
	if err := cmp.Or(walErr, blocksErr); err != nil {
		return err
	}
	free = min(free, blocks)
	if free < bytes {
		return fmt.Errorf("metrics store disk has %d bytes left, below the minimum of %d", free, bytes)
	}
	return nil
}

// freeSpaceInterval is arbitrary. Replay resumes up to this long after space was freed.
const freeSpaceInterval = time.Second

// waitForFreeSpace blocks until checkFreeSpace succeeds. Even WAL replay may write chunks.
func (u *diskBudget) waitForFreeSpace(ctx context.Context) error {
	for first := true; ; first = false {
		err := u.checkFreeSpace()
		if err == nil {
			return nil
		} else if first {
			u.log.Warn("low disk space; delaying metrics WAL replay until space is freed", zap.Error(err))
		}
		if !backoff.Sleep(ctx, freeSpaceInterval) {
			return errors.Join(errClosed, err)
		}
	}
}

// checkRoom returns a retryable error if a write must not use more disk space. External senders
// stop first, so that the cluster can still report its full disk.
func (u *diskBudget) checkRoom(from admission.Sender) error {
	minFree := u.cfg.MinFreeBytes
	if from == admission.External {
		minFree = u.cfg.externalMinFree
		if used := u.bytes(); used > u.cfg.MaxBytes {
			return u.rejectWrite("disk", http.StatusServiceUnavailable,
				"metrics store uses %d of %d bytes on disk; "+
					"remove snapshots/ from its directory, or raise metrics.max_storage_gb", used, u.cfg.MaxBytes)
		}
	}
	if err := u.requireFreeSpace(minFree); err != nil {
		return u.rejectWrite("disk", http.StatusServiceUnavailable, "%v", err)
	}
	return nil
}

// checkSnapshotRoom returns an error if earlier snapshots take too much of the disk budget.
func (u *diskBudget) checkSnapshotRoom() error {
	u.measure()
	if pinned := u.pinned.Load(); pinned > u.cfg.MaxBytes/8 {
		return u.rejections.Reject("disk", http.StatusConflict,
			"earlier snapshots hold %d bytes; remove them from %s or raise metrics.max_storage_gb",
			pinned, filepath.Join(u.cfg.Blocks, snapshotsDir))
	}
	return nil
}

// findExcessBlocks returns the blocks that the TSDB has emptied, and the oldest ones that exceed the
// disk budget. The newest block is always kept.
func (u *diskBudget) findExcessBlocks(blocks []*tsdb.Block) blockSet {
	doomed := blockSet{}

	// Right after a merge, the list has both the new block and its sources, which the TSDB is about to delete.
	// Counting both would evict old history to make room that is already there.
	replaced := map[ulid.ULID]bool{}
	for _, b := range blocks {
		for _, parent := range b.Meta().Compaction.Parents {
			replaced[parent.ULID] = true
		}
	}

	// Snapshots take from the blocks' five eighths, but a forgotten snapshot must not cost all history, so one
	// eighth remains. Once the room is negative it stays so, and all older blocks go: the history gets no holes.
	room := max(u.cfg.MaxBytes/8*5-u.pinned.Load(), u.cfg.MaxBytes/8)
	newest := true
	newestFirst := func(a, b *tsdb.Block) int { return cmp.Compare(b.MaxTime(), a.MaxTime()) }
	for _, b := range slices.SortedFunc(slices.Values(blocks), newestFirst) {
		id := b.Meta().ULID

		// This function replaces the TSDB's own selection, so nothing else would delete the blocks that it has
		// marked.
		if b.Meta().Compaction.Deletable {
			doomed[id] = struct{}{}
			continue
		} else if replaced[id] {
			continue
		}
		room -= b.Size()

		// The newest block stays even if it alone exceeds the room, or samples would vanish as soon as they left
		// the head.
		if room < 0 && !newest {
			doomed[id] = struct{}{}
		}
		newest = false
	}
	return doomed
}
