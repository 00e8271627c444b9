package transfer

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
	"github.com/benchfs/benchfs/internal/job/store/dir"
	"github.com/benchfs/benchfs/internal/model/snapmeta"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/snapshot"
)

// filesPerTask is the number of files of a batch that are copied at a time. Small files mostly wait for round trips and
// syncs. With tasksPerWorker, a worker has at most 128 open, well within a login's limit of 1,024 descriptors.
const filesPerTask = 16

var errUnknownTask = errors.New("unknown task; run the same version of benchfs on all nodes")

// executor runs tasks in this process.
type executor struct {
	cluster      filetree.FS
	openSnapshot func(snapmeta.File) snapshotReader
	opener       access.Opener
	steps        atomic.Int64 // see Result.Steps
	suspension   suspension
}

// NewExecutor returns a worker that runs tasks in this process, with its user and its AWS credentials. It does not
// close fsys.
func NewExecutor(fsys *client.FS) Worker { return newExecutor(fsys) }

func newExecutor(fsys *client.FS) *executor {
	return &executor{
		cluster:      filetree.Remote{FS: fsys},
		openSnapshot: func(f snapmeta.File) snapshotReader { return snapshot.Open(volume.Unwrap(fsys), f) },
	}
}

// Do implements [Worker].
func (x *executor) Do(ctx context.Context, t Task) (Result, error) {
	if t.Op == opPing {
		return Result{Steps: x.steps.Load()}, nil
	}
	if t.Op == opYield {
		x.suspension.until.Store(new(time.Now().Add(t.Duration)))
		return Result{}, nil
	}

	external, err := x.openExternal(t.sides)
	if err != nil {
		return Result{}, err
	}
	defer external.Close()
	if t.Op == opProbe {
		return Result{}, external.Probe(ctx, t.Proof)
	}

	outcomes := make([]outcome, len(t.Pieces))
	var g errgroup.Group
	g.SetLimit(filesPerTask)
	for i, p := range t.Pieces {
		g.Go(func() error {
			switch {
			case t.Import != nil:
				dst := t.Import.openDestination(x.cluster.WithContext(ctx), &x.steps)
				outcomes[i] = newOutcome(runPiece(ctx, t, external, dst, p))
			case p.From != nil:
				outcomes[i] = newOutcome(x.exportPiece(ctx, t, external, p))
			default:
				return errUnknownTask
			}
			x.steps.Add(1)

			// The files of a canceled task have not failed. They must go to another worker.
			return ctx.Err()
		})
	}
	return Result{Outcomes: outcomes}, g.Wait()
}

// openExternal opens the side that is not BenchFS. The caller must close it.
func (x *executor) openExternal(s sides) (store.Store, error) {
	switch {
	case s.Import != nil:
		src, _, err := s.Import.openSource(&x.opener, &x.steps)
		return src, err
	case s.Export != nil:
		return x.opener.Open(*s.Export, store.Options{Steps: &x.steps})
	}
	return nil, errUnknownTask
}

func (x *executor) openRange(r snapshotRange) *snapshotSource {
	return &snapshotSource{reader: x.openSnapshot(r.File), start: r.Off, steps: &x.steps, suspension: &x.suspension}
}

// directWorker runs tasks of one piece between two stores that are already open.
type directWorker struct{ src, dst store.Store }

// Do implements [Worker].
func (w directWorker) Do(ctx context.Context, t Task) (Result, error) {
	return Result{Outcomes: []outcome{newOutcome(runPiece(ctx, t, w.src, w.dst, t.Pieces[0]))}}, nil
}

func runPiece(ctx context.Context, t Task, src store.Source, dst store.Store, p piece) (r store.Receipt, err error) {
	if err := ctx.Err(); err != nil {
		return r, err
	}

	tree, isTree := dst.(*dir.Tree)
	switch {
	case t.Op == opCopyFile:
		if p.Other != nil && equalsOther(ctx, src, dst, p, t.needsMD5()) {
			return store.Receipt{Skipped: true}, nil
		}
		return dst.CopyFile(ctx, src, p.Piece)
	case t.Op == opCopyRange:
		return dst.CopyRange(ctx, src, p.Piece)
	case t.Op == opSumSource:
		r.Sum, err = store.Sum(ctx, src, p.File, p.Span, t.needsMD5())
	case t.Op == opSumDest && p.Other != nil:
		r.Sum, err = store.Sum(ctx, dst, *p.Other, p.Span, t.needsMD5())
	case t.Op == opSumDest && isTree:
		name := string(p.Temp)
		if name == "" {
			name = tree.Join(p.File.Path)
		}
		r.Sum, err = tree.SumFile(ctx, name, p.Span)
	default:
		err = errUnknownTask
	}
	return r, err
}

// equalsOther reports whether a small file has the same bytes as p.Other. It leaves errors to the copy that follows.
func equalsOther(ctx context.Context, src store.Source, dst store.Store, p piece, useMD5 bool) bool {
	// A listing of S3 shows neither the type of an object, nor whether its ETag saves the download.
	other := *p.Other
	if dst.CheckUnchanged(ctx, &other) != nil || !other.Mode.IsRegular() {
		return false
	}

	want, err := store.Sum(ctx, src, p.File, p.Span, useMD5)
	if err != nil {
		return false
	}
	if other.ETagIsMD5 && !store.IsMultipart(other.Version) {
		return want == other.Version
	}

	have, err := store.Sum(ctx, dst, other, p.Span, useMD5)
	return err == nil && have == want
}
