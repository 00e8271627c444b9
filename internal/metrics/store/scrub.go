package store

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/oklog/ulid/v2"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/vfs"
)

// scrubInterval is how often each block's checksums are verified. A scrub reads the whole history, and corruption must
// be found while another store still has the samples.
const scrubInterval = 6 * time.Hour

// isCorruption distinguishes bad data from a lack of resources or permissions.
func isCorruption(err error) bool {
	if errno, ok := errors.AsType[syscall.Errno](err); ok {
		// mmap(2) fails with EINVAL if a file has been truncated to nothing.
		return errno == syscall.ENOENT || errno == syscall.EIO || errno == syscall.EINVAL
	}
	return err != nil && !errors.Is(err, tsdb.ErrClosing) && !errors.Is(err, context.Canceled)
}

// blockChecker moves corrupt blocks aside, and records their loss in the history.
type blockChecker struct {
	*env
	history *history
}

// prepareBlocks loads the history and moves aside the blocks that would keep the TSDB from opening.
func (c blockChecker) prepareBlocks() error {
	entries, err := os.ReadDir(c.cfg.Blocks)
	if err != nil {
		return err
	}

	// Corrupt blocks are only noted at first. Moving one aside records a gap in the history, which must be loaded
	// by then, and loading it takes the age of the oldest intact block. Any other failure, such as a lack of file
	// descriptors, says nothing about the block, and must not cost its samples.
	oldest := int64(math.MaxInt64)
	corrupt := map[string]error{}
	for _, e := range entries {
		// The TSDB, too, opens only the directories that are named by a ULID.
		if _, err := ulid.ParseStrict(e.Name()); err != nil || !e.IsDir() {
			continue
		}
		dir := filepath.Join(c.cfg.Blocks, e.Name())
		meta, err := c.checkBlock(dir)
		if isCorruption(err) {
			corrupt[dir] = err
			continue
		} else if err != nil {
			return fmt.Errorf("open block %s: %w", dir, err)
		}
		oldest = min(oldest, meta.MaxTime)
	}

	err = c.history.load(oldest)
	for dir, cause := range corrupt {
		// If not even the block's time range can be read, any sample up to now may be missing.
		lost := closedSpan(math.MinInt64, c.cfg.Now().UnixMilli())
		meta := tsdb.BlockMeta{}
		b, _ := os.ReadFile(filepath.Join(dir, metaFile)) // it may be the missing file
		if json.Unmarshal(b, &meta) == nil && meta.MinTime < meta.MaxTime {
			lost = span{meta.MinTime, meta.MaxTime}
		}
		err = errors.Join(err, c.quarantine(dir, lost, cause))
	}
	return err
}

func (c blockChecker) checkBlock(dir string) (tsdb.BlockMeta, error) {
	b, err := tsdb.OpenBlock(nil, dir, nil, nil)
	if err != nil {
		return tsdb.BlockMeta{}, err
	}
	meta := b.Meta()
	if err := b.Close(); err != nil {
		return meta, err
	} else if meta.ULID.String() != filepath.Base(dir) || meta.MaxTime <= meta.MinTime {
		return meta, errors.New("meta.json describes another block")
	}
	if meta.MinTime > c.cfg.Now().Add(c.cfg.Future).UnixMilli() && !meta.Compaction.FromOutOfOrder() {
		// The block is from the future. The TSDB starts its head after the newest in-order block, and would treat
		// all new samples as out of order until the clock got there. It ignores blocks with this mark.
		meta.Compaction.SetOutOfOrder()
		if err := saveJSON(vfs.OS, filepath.Join(dir, metaFile), &meta); err != nil {
			c.log.Warn("cannot mark a metrics block from the future; ingestion will be slower", zap.Error(err))
		}
	}
	return meta, nil
}

// quarantine moves a block to corruptDir.
func (c blockChecker) quarantine(dir string, lost span, cause error) error {
	aside := filepath.Join(c.cfg.Blocks, corruptDir, filepath.Base(dir))
	c.log.Error("corrupt metrics block; moving it aside and copying its samples from another store, if there is one",
		zap.String("dir", aside), zap.Error(cause))

	// Record the gap first. After a crash in between, the block is found again; in the other order, its samples
	// would be missing without a warning.
	err := errors.Join(c.history.addGap(lost), os.MkdirAll(filepath.Dir(aside), 0o750), os.RemoveAll(aside))
	if err != nil {
		return err
	}
	return os.Rename(dir, aside)
}

// scrubBlocks verifies the blocks that are due, and reports whether it has moved one aside.
func (y *syncer) scrubBlocks(ctx context.Context) (found bool) {
	// The map is rebuilt so that deleted blocks drop out of it.
	next := map[string]time.Time{}
	for _, b := range y.db.blocks() {
		id := b.Dir()
		next[id] = y.verified[id]
		if time.Since(next[id]) < scrubInterval {
			continue
		}
		next[id] = time.Now()
		if err := verifyBlock(ctx, b); isCorruption(err) {
			found = true
			if err := y.db.dropBlock(b, err); err != nil {
				y.log.Error("cannot move a corrupt metrics block aside; queries that read it will fail", zap.Error(err))
			}
		}
	}
	y.verified = next
	return found
}

// verifyBlock reads all postings, series and chunks, which verifies their checksums.
func verifyBlock(ctx context.Context, b *tsdb.Block) error {
	index, err := b.Index()
	if err != nil {
		return err
	}
	defer index.Close()
	data, err := b.Chunks()
	if err != nil {
		return err
	}
	defer data.Close()

	// The TSDB has no call to verify a block, and checks a part only when it reads it. So read every part and
	// discard the result. The open readers keep a compaction from deleting the block meanwhile.
	names, err := index.LabelNames(ctx)
	for _, name := range names {
		err = errors.Join(err, index.PostingsForAllLabelValues(ctx, name).Err())
	}
	var builder labels.ScratchBuilder
	var metas []chunks.Meta
	all := tsdb.AllSortedPostings(ctx, index)
	for err == nil && all.Next() {
		err = errors.Join(index.Series(all.At(), &builder, &metas), ctx.Err())
		for i := 0; err == nil && i < len(metas); i++ {
			_, _, err = data.ChunkOrIterable(metas[i])

			// meta.json has no checksum, yet queries and retention go by its range. The chunks are the only check
			// on it.
			if err == nil && (metas[i].MinTime < b.MinTime() || metas[i].MaxTime > b.MaxTime()) {
				err = errors.New("a chunk is outside the time range in meta.json")
			}
		}
	}
	return errors.Join(err, all.Err())
}
