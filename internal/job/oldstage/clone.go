package oldstage

import (
	"cmp"
	"context"
	"errors"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/filetree"
)

// clones are copies, within the cluster, of the files that the job overwrites in place. A pin does not protect those,
// so a drain that is slower than the job would never complete a pass. The zero value is empty.
type clones struct {
	tasks  errgroup.Group
	cancel func() // nil unless started
	err    error  // of start
	mu     sync.Mutex
	pins   map[*node]*pin
	files  []filetree.Inode
}

// cloneShare limits the clones to one part in this of the free space.
const cloneShare = 4

// start works in the background. A file that cannot be cloned keeps its pin.
func (c *clones) start(ctx context.Context, all snapshots) {
	isOverwritten := func(n *node) bool {
		return !n.waiting && n.Pin != nil && n.Pin.Ino != 0 && !n.Pin.MayGrow &&
			(n.generation != 0 || n.activity.wasDrained)
	}
	usage, err := all[0].src.cluster().FS.Statfs()
	bytes := all.countBytes(isOverwritten) * int64(usage.Replicas)
	if err == nil && bytes > usage.Free/cloneShare {
		err = errors.New("too little free space")
	}
	if c.err = err; err != nil {
		return
	}
	ctx, c.cancel = context.WithCancel(ctx)
	c.pins = map[*node]*pin{}
	c.tasks.SetLimit(concurrentLookups)
	for i, n := range all.listDirty() {
		if isOverwritten(n) {
			c.tasks.Go(func() error { return c.add(ctx, all[i].src, n) })
		}
	}
}

func (c *clones) add(ctx context.Context, src *tree, n *node) error {
	cluster := src.cluster()
	if cluster.IsDegraded() { // a read would wait for the node
		if offline, err := cluster.IsOffline(src.join(n.path())); offline || err != nil {
			return err
		}
	}
	f, err := cluster.OpenInode(ctx, n.id.ino)
	if err != nil {
		return err
	}
	defer f.Close()
	clone, err := cluster.Clone(ctx, f, n.Size)
	if err != nil {
		return err
	}
	now, err := f.Stat()
	attr, cloneErr := clone.Stat()
	if err != nil || cloneErr != nil || !n.Pin.matches(&n.entry, now) {
		return cmp.Or(err, cloneErr, clone.Close())
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.pins[n], c.files = &pin{Ino: attr.Ino, Generation: attr.Generation, MayGrow: true}, append(c.files, clone)
	return nil
}

// adopt waits for the clones, and makes the pass read them.
// It returns why some could not be made, which need not stop the pass.
func (c *clones) adopt() error {
	err := c.tasks.Wait()
	for n, p := range c.pins {
		n.Pin = p
	}
	return cmp.Or(c.err, err)
}

func (c *clones) close() {
	if c.cancel != nil {
		c.cancel()
	}
	_ = c.tasks.Wait() // canceled, or reported by adopt
	for _, f := range c.files {
		_ = f.Close() // which deletes it
	}
}
