package e2e

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

const splitChunkBytes = 512

// rewriteChunks overwrites, syncs and verifies random chunks of a file until ctx ends. contents holds
// the file's data throughout.
func rewriteChunks(ctx context.Context, fs *client.FS, name string, contents []byte) error {
	f, err := fs.Create(name)
	if err != nil {
		return err
	}
	_, err = f.WriteAt(contents, 0)
	r, got := rand.New(rand.NewPCG(1, 2)), make([]byte, splitChunkBytes)
	for round := uint64(1); err == nil && ctx.Err() == nil; round++ {
		off := r.IntN(len(contents)/splitChunkBytes) * splitChunkBytes
		binary.LittleEndian.PutUint64(contents[off:], round)
		_, writeErr := f.WriteAt(contents[off:off+8], int64(off))
		off = r.IntN(len(contents)/splitChunkBytes) * splitChunkBytes
		_, readErr := f.ReadAt(got, int64(off))
		if err = errors.Join(writeErr, readErr, f.Sync()); err == nil &&
			!bytes.Equal(got, contents[off:off+splitChunkBytes]) {
			err = fmt.Errorf("%s has wrong data at offset %d in round %d", name, off, round)
		}
	}
	return errors.Join(err, f.Close())
}

func countGroups(t *testing.T, fs *client.FS) int {
	t.Helper()
	r, err := route.CallLeader(t.Context(), volume.Unwrap(fs).Cluster, wire.ClusterMap, &wire.ClusterMapRequest{})
	requireNoErrors(t, err)
	return r.Map.CountGroups(1)
}

// A cluster outgrows its placement groups while striped and local-first files are being rewritten. Its
// dump is then loaded into a cluster that has fewer groups.
func TestGroupsSplitAsClusterGrows(t *testing.T) {
	t.Parallel()
	// a node without metadata rejects other names
	dirs := "chunks/" + strings.Join(strings.Split("abcdefghijklmno", ""), ",chunks/")
	c := Up(t, 1, "BENCHFS_STORAGE_DIRS="+dirs, "BENCHFS_STORAGE_MAX_STORAGE_GB=1",
		fmt.Sprint("BENCHFS_STORAGE_CHUNK_SIZE=", splitChunkBytes), "BENCHFS_CACHE_CHUNK_CACHE_MB=0",
		"BENCHFS_METRICS_PUSH_INTERVAL=0s")
	fs := c.Client()
	requireNoErrors(t, fs.Mkdir("/local", 0o755), fs.SetLayout("/local", client.Layout{LocalFirst: true}))
	files := map[string][]byte{
		"/striped": makeShard()[:600*splitChunkBytes], "/local/pinned": makeShard()[:16*splitChunkBytes],
	}
	ctx, stop := context.WithCancel(t.Context())
	var writers errgroup.Group
	for name, contents := range files {
		writer := c.Client()
		writers.Go(func() error { return errors.Join(rewriteChunks(ctx, writer, name, contents), writer.Close()) })
	}
	waitFor(t, "the files", func() bool { return nodeStatus(t, fs, 0).Chunks == 616 })
	before := countGroups(t, fs)
	c.AddNodes(1)
	waitFor(t, "half of the chunks to move", func() bool {
		// Half of the 512 groups move, and each has at least one chunk. The other 104 chunks may all stay.
		const minMoved = 250
		return clusterStatus(t, fs).Groups.Moving == 0 && nodeStatus(t, fs, 0).Chunks <= 616-minMoved &&
			nodeStatus(t, fs, 1).Chunks >= minMoved
	})
	if after := countGroups(t, fs); before != placement.MinGroups || after != 2*before {
		t.Errorf("%d groups for 15 targets and %d for 30", before, after)
	}
	_, err := route.CallLeader(ctx, volume.Unwrap(fs).Cluster, wire.Administer,
		&wire.AdministerRequest{Action: wire.Rebalance, MinGroups: 1024})
	c.Run("cluster", "rebalance")
	stop()
	requireNoErrors(t, err, writers.Wait())
	c.expectPlacement("/local/pinned", "local-first")
	for name, contents := range files {
		expectFile(t, fs, name, contents)
	}

	dump := t.TempDir() + "/dump"
	requireNoErrors(t, fs.Close())
	c.Run("dump", dump)
	loseMetadata(t, c)
	c.Run("load", dump)
	fs = c.Client()
	for name, contents := range files {
		expectFile(t, fs, name, contents)
	}
	if n := countGroups(t, fs); n != 1024 {
		t.Errorf("%d groups after the load, want the dump's 1024", n)
	}
	expectCleanFsck(t, c)
}
