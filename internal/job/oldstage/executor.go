package oldstage

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/minio/minio-go/v7"
	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/s3client"
	"github.com/benchfs/benchfs/internal/job/filetree"
)

// filesPerTask is the number of files of a batch that are copied at a time.
const filesPerTask = 16

// executor runs tasks in this process.
type executor struct {
	fs    filetree.FS           // the cluster
	steps atomic.Int64          // see Result.Steps
	note  func(func(*Progress)) // see view.note
	watch mapWatch

	mu      sync.Mutex
	clients map[s3client.Config]*minio.Core // guarded by mu
}

// NewExecutor returns a worker that runs tasks in this process, with its user and its AWS
// credentials. It does not close fsys.
func NewExecutor(fsys *client.FS) Worker { return &executor{fs: filetree.Remote{FS: fsys}} }

// Do implements [Worker].
func (x *executor) Do(ctx context.Context, t Task) (Result, error) {
	if t.Op == opPing {
		return Result{Steps: x.steps.Load()}, nil
	}
	external, err := x.openExternal(t.Route, false)
	if err != nil {
		return Result{}, err
	}
	defer external.close()
	outcomes := make([]outcome, len(t.Pieces))
	var g errgroup.Group
	g.SetLimit(filesPerTask)
	for i, p := range t.Pieces {
		g.Go(func() error {
			if t.Op == opProbe {
				return external.probe(ctx, p.File)
			}
			if t.Route.Out {
				outcomes[i] = x.readOnline(ctx, t.Route, p.File, func(ctx context.Context, src *tree) outcome {
					return runPiece(ctx, t, src, external, p)
				})
			} else {
				outcomes[i] = runPiece(ctx, t, external, x.openCluster(ctx, t.Route), p)
			}
			x.steps.Add(1)
			return ctx.Err()
		})
	}
	return Result{Outcomes: outcomes}, g.Wait()
}

func runPiece(ctx context.Context, t Task, src, dst store, p piece) (o outcome) {
	err := ctx.Err()
	switch dstTree, _ := dst.(*tree); {
	case err != nil:
	case t.Op == opCopyFile:
		o, err = dst.copyFile(ctx, src, p)
	case t.Op == opCopyRange:
		o, err = dst.copyRange(ctx, src, p)
	case t.Op == opSumSource:
		o.Sum, err = sumSource(ctx, src, &p.File, p.Span, t.Route.isS3())
	case t.Op == opSumDest && dstTree != nil:
		o.Sum, err = dstTree.sumFile(ctx, cmp.Or(string(p.Temp), dstTree.join(p.File.target())), p.Span)
	default:
		err = fmt.Errorf("unknown task %q; run the same version of benchfs on all nodes", t.Op)
	}
	if err != nil {
		o.Error, o.cause, o.Unavailable = describeError(err), err, errors.Is(err, client.ErrUnavailable)
	}
	return o
}

// describeError omits the path, which may be a temporary one and which the coordinator adds.
func describeError(err error) string {
	if e, ok := errors.AsType[*fs.PathError](err); ok {
		return trimAt(e.Op) + ": " + e.Err.Error()
	} else if e, ok := errors.AsType[*os.LinkError](err); ok {
		return trimAt(e.Op) + ": " + e.Err.Error()
	}
	return err.Error()
}

// trimAt turns openat into open.
func trimAt(op string) string {
	if strings.HasSuffix(op, "stat") {
		return op
	}
	return strings.TrimSuffix(op, "at")
}

func (x *executor) openCluster(ctx context.Context, r route) *tree {
	if r.Out {
		return x.openSource(x.fs.WithContext(ctx), r)
	}
	return &tree{fs: x.fs.WithContext(ctx), top: string(r.Path), verify: true, withS3: r.isS3(), steps: &x.steps}
}

func (x *executor) openSource(fsys filetree.FS, r route) *tree {
	v := newView(fsys, r, x.note)
	return &tree{fs: v, top: v.links.top, only: r.Only, verify: true, withS3: r.isS3(), steps: &x.steps}
}

// openExternal opens the directory or bucket of r. The caller must close it.
func (x *executor) openExternal(r route, create bool) (store, error) {
	if r.isS3() {
		return x.openBucket(r)
	} else if !r.Out {
		t := x.openSource(filetree.Local{}, r)
		t.ignoreCtime = r.Drain
		return t, nil
	}
	if create {
		if err := os.MkdirAll(string(r.External), 0o777); err != nil {
			return nil, err
		}
	}
	root, err := os.OpenRoot(string(r.External) + "/.") // fails on a FIFO instead of blocking
	if e, ok := errors.AsType[*fs.PathError](err); ok {
		return nil, e.Err // the caller names the directory
	} else if err != nil {
		return nil, err
	}
	return &tree{fs: confinedFS{root}, top: ".", verify: true, ignoreCtime: r.Drain, steps: &x.steps}, nil
}

func (x *executor) openBucket(r route) (*bucket, error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.clients[r.S3] == nil {
		s3, err := s3client.New(r.S3)
		if err != nil {
			return nil, err
		}
		if x.clients == nil {
			x.clients = map[s3client.Config]*minio.Core{}
		}
		x.clients[r.S3] = &minio.Core{Client: s3}
	}
	name, prefix, _ := strings.Cut(strings.TrimPrefix(string(r.External), s3Scheme)+"/", "/")
	b := &bucket{s3: x.clients[r.S3], name: name, prefix: prefix, steps: &x.steps}
	if !r.Out {
		b.isSource, b.only = true, r.Only
	}
	return b, nil
}
