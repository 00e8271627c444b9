package oldstage

import (
	"cmp"
	"context"
	"io"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// The files of up to maxCapturedBytes are read before a pass, up to captureBudget for those that replace no other.
const maxCapturedBytes, captureBudget = 64 << 10, 64 << 20

// pin lets a worker read a listed file whatever the job has done since. Otherwise a drain that is slower than the job
// would never complete a checkpoint: the job removes the shards, and overwrites the marker.
type pin struct {
	Ino        posix.Ino `json:",omitempty"` // which the drain holds open; 0 if Data has the contents
	Generation uint64    `json:",omitempty"`
	Open       bool      `json:",omitempty"` // it had a writer
	MayGrow    bool      `json:",omitempty"` // a prefix is a valid copy
	Data       []byte    `json:",omitempty"`
}

// matches reports whether a file still has the contents that e stands for.
func (p *pin) matches(e *entry, now posix.Attr) bool {
	return now.Generation == p.Generation &&
		(p.MayGrow && now.Size >= e.Size || now.Size == e.Size && now.Mtime == e.Mtime && (p.Open || !now.Writing))
}

func (t *tree) cluster() filetree.Remote { return t.fs.(*view).FS.(filetree.Remote) }

func (t *tree) readPinned(ctx context.Context, e *entry, s span, visit func(int64, []byte) error) error {
	if e.Pin.Ino == 0 {
		return visit(0, e.Pin.Data)
	}
	f, err := t.cluster().OpenInode(ctx, e.Pin.Ino)
	if err != nil {
		return err
	}
	defer f.Close()
	readErr := t.scan(ctx, f, s, false, visit)
	now, err := f.Stat()
	if err == nil && !e.Pin.matches(e, now) {
		return errChanged
	}
	return cmp.Or(readErr, err)
}

// pinFiles pins all that is part of the cut, and moves the horizon before any file that has changed already. Other
// errors are left to the copy. The caller must call release.
func (c *cut) pinFiles(ctx context.Context) (release func()) {
	var mu sync.Mutex
	var held []io.Closer
	var captured atomic.Int64
	var g errgroup.Group
	g.SetLimit(concurrentLookups)
	for i, n := range c.listDirty() {
		if n.waiting || n.Mode.IsDir() || n.err != nil {
			continue
		}
		g.Go(func() error {
			capture := n.Size <= maxCapturedBytes && (n.recorded != 0 || captured.Add(n.Size) <= captureBudget)
			f, err := n.pin(ctx, c.snapshots[i].src, capture)
			mu.Lock()
			defer mu.Unlock()
			if isGone(err) {
				c.stopAt(n)
			} else if f != nil {
				held = append(held, f)
			}
			return nil
		})
	}
	_ = g.Wait() // no call fails
	return func() {
		for _, f := range held {
			_ = f.Close() // read-only
		}
	}
}

// pin returns what must stay open, if anything.
func (n *node) pin(ctx context.Context, src *tree, capture bool) (io.Closer, error) {
	if !n.isSymlink() {
		n.Pin = &pin{Ino: n.id.ino, Generation: n.generation, Open: n.writing, MayGrow: n.isLog()}
	}
	if capture {
		var data []byte
		ctx, cancel := context.WithTimeout(ctx, peekTimeout)
		defer cancel()
		err := src.read(ctx, &n.entry, span{0, n.Size}, func(_ int64, p []byte) error {
			data = append(data, p...)
			return nil
		})
		if err == nil {
			n.Pin = &pin{Data: data}
		}
		if err == nil || isGone(err) {
			return nil, cmp.Or(err, n.checkName(ctx, src))
		}
	}
	if n.isSymlink() {
		return nil, nil
	} else if err := n.checkName(ctx, src); err != nil {
		return nil, err
	}
	f, err := src.cluster().OpenInode(ctx, n.id.ino)
	if err != nil {
		return nil, err
	}
	return f, nil
}

// checkName fails if n has been removed or replaced. If it is a marker, the listing may then lack what it refers to.
func (n *node) checkName(ctx context.Context, src *tree) error {
	now, err := src.stat(ctx, entry{Path: n.Path})
	if err == nil && now.id != n.id {
		return errChanged
	}
	return err
}
