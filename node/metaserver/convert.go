package metaserver

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/node/cluster"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	convertPollTime = 500 * time.Millisecond
	// maxConvertRounds bounds the consecutive attempts that settle no file.
	maxConvertRounds = 20
	convertBackoff   = 100 * time.Millisecond
)

var (
	failConvertBegun     = failpoint.New("meta.convert.begun")
	failConvertCopied    = failpoint.New("meta.convert.copied")
	failConvertCommitted = failpoint.New("meta.convert.committed")
)

// converter changes the replication factor of files during one term, one request at a time: each
// changes the cluster map, which would restart the copies of another. See
// docs/decisions/0022-convert-replication-factor.md.
type converter struct {
	term  metadata.Term
	data  *fileData
	queue chan *conversion

	mu     sync.Mutex
	latest *conversion
}

// conversion is the execution of one request. It continues if its client goes away.
type conversion struct {
	wire.ConvertRequest
	bytes    atomic.Int64
	failures sync.Map // errors by inode

	done    chan struct{}
	results []wire.Status // valid once done is closed
	err     error
}

func (l *leader) convert(ctx context.Context, r *wire.ConvertRequest) (*wire.ConvertReply, error) {
	if r.Replicas < 1 || r.Replicas > placement.MaxReplicas || len(r.Inos) > wire.MaxConvertFiles {
		return nil, wire.Fail(syscall.EINVAL)
	}
	job := l.converter.findOrStart(r)
	if err := waitUntil(ctx, job.done, time.Now().Add(convertPollTime)); err != nil {
		return nil, err
	}
	switch {
	case job.Run != r.Run:
		return &wire.ConvertReply{Running: true}, nil
	case !periodic.IsClosed(job.done):
		return &wire.ConvertReply{Running: true, Bytes: job.bytes.Load()}, nil
	case job.err != nil:
		l.converter.forget(job) // a retry starts again
		return nil, job.err
	}
	return &wire.ConvertReply{Bytes: job.bytes.Load(), Results: job.results}, nil
}

func (l *leader) readReplicas(ctx context.Context, r *wire.ReplicasRequest) (*wire.ReplicasReply, error) {
	reply := &wire.ReplicasReply{}
	return reply, l.term.Read(ctx, func(s *state.State) syscall.Errno {
		reply.Replicas, _ = s.Replicas(r.Ino)
		return 0
	})
}

// findOrStart returns r's conversion, or the one that it has to wait for.
func (c *converter) findOrStart(r *wire.ConvertRequest) *conversion {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.latest == nil || c.latest.Run != r.Run && periodic.IsClosed(c.latest.done) {
		c.latest = &conversion{ConvertRequest: *r, done: make(chan struct{})}
		c.queue <- c.latest // it has room for one
	}
	return c.latest
}

func (c *converter) forget(job *conversion) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.latest == job {
		c.latest = nil
	}
}

// run executes requests until ctx is canceled.
func (c *converter) run(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case job := <-c.queue:
			job.err = c.execute(ctx, job)
			if ctx.Err() != nil {
				job.err = wire.NotLeader("")
			}
			close(job.done)
		}
	}
}

func (c *converter) execute(ctx context.Context, job *conversion) error {
	var inos []posix.Ino
	err := c.term.Read(ctx, func(s *state.State) syscall.Errno {
		for _, ino := range job.Inos {
			if f := s.FileStatus(ino); f.Attr.Ino != 0 && !job.Cred.Owns(&f.Attr) {
				job.failures.Store(ino, syscall.EPERM)
			} else if f.Data.Layout.Replicas != job.Replicas || f.ConvertingTo != 0 {
				inos = append(inos, ino)
			}
		}
		return 0
	})
	if err == nil && len(inos) > 0 {
		err = c.convertFiles(ctx, job, inos)
	}
	if err != nil {
		return err
	}
	return c.term.Read(ctx, func(s *state.State) syscall.Errno {
		for _, ino := range job.Inos {
			job.results = append(job.results, job.describeResult(s, ino))
		}
		return 0
	})
}

func (j *conversion) describeResult(s *state.State, ino posix.Ino) wire.Status {
	if replicas, _ := s.Replicas(ino); replicas == j.Replicas {
		return wire.Status{}
	}
	if failure, ok := j.failures.Load(ino); ok {
		errno := syscall.EIO
		errors.As(failure.(error), &errno)
		return wire.Status{Class: wire.Errno, Errno: errno, Text: failure.(error).Error()}
	}
	switch errno := s.CheckConvertible(ino); errno {
	case 0, syscall.EBUSY:
		return wire.Status{Class: wire.Errno, Errno: syscall.EBUSY, Text: "the file is open for writing"}
	case syscall.EIO:
		return wire.Status{Class: wire.Errno, Errno: errno, Text: "the file has lost data; see 'benchfs fsck'"}
	default:
		return *wire.Fail(errno)
	}
}

// checkSettled returns an error unless every chain has its intended members, so that a conversion
// neither competes with a resync nor trades complete replicas for a degraded chain.
func checkSettled(m *placement.Map) error {
	isDown := func(t placement.Target) bool { return t.State == placement.Down }
	if m.Health().Misplaced > 0 || slices.ContainsFunc(m.Targets, isDown) {
		return wire.Failf(syscall.EAGAIN, "a target is down or data is being moved; "+
			"retry when 'benchfs cluster status' shows neither")
	}
	return nil
}

// convertFiles returns once each file has been converted, or its conversion has been canceled.
func (c *converter) convertFiles(ctx context.Context, job *conversion, inos []posix.Ino) error {
	if err := checkSettled(c.data.meta.Map()); err != nil {
		return err
	}
	if err := c.term.Submit(ctx, &command.BeginConversion{Inos: inos, Replicas: job.Replicas}); err != nil {
		return err
	}
	err := failConvertBegun.Pass()
	if err == nil {
		err = c.commitAll(ctx, job, inos)
	}
	if cancelErr := c.term.Submit(ctx, &command.BeginConversion{Inos: inos}); cancelErr != nil {
		return cancelErr
	}
	// The background job would do this too, but a following command would find the files busy.
	_ = c.data.forListed(ctx, func(*state.State) []posix.Ino { return inos }, c.data.finishFence)
	return err
}

// commitAll copies and commits until no file is left that has neither failed nor been canceled by a writer.
func (c *converter) commitAll(ctx context.Context, job *conversion, inos []posix.Ino) error {
	var last error
	for rounds, left := 0, 0; rounds < maxConvertRounds; rounds++ {
		var files []state.FileStatus
		m, err := metadata.ReadLocal(c.data.meta, func(s *state.State) *placement.Map {
			m := s.Map() // first: a later change of a file's conversion then fails the commit
			for _, ino := range inos {
				_, failed := job.failures.Load(ino)
				if f := s.FileStatus(ino); f.ConvertingTo == job.Replicas && !failed && s.CheckConvertible(ino) == 0 {
					files = append(files, f)
				}
			}
			return m
		})
		if err != nil || len(files) == 0 {
			return err
		}
		if len(files) != left {
			rounds = 0
			left = len(files)
		}
		if err := checkSettled(m); err != nil {
			return err
		}
		last = c.copyAndCommit(ctx, job, m, files)
		if last != nil {
			if err := waitUntil(ctx, nil, time.Now().Add(convertBackoff)); err != nil {
				return err
			}
		}
	}
	if last == nil {
		return nil // the files keep being truncated, and are reported as busy
	}
	return wire.Failf(syscall.EAGAIN, "copy chunks: %v", last)
}

func (c *converter) copyAndCommit(ctx context.Context, job *conversion, m *placement.Map, files []state.FileStatus,
) error {
	callCtx, cancel := c.data.untilMapChange(ctx, m, func(now *placement.Map) bool { return now.Epoch > m.Epoch })
	defer cancel()
	// From now on no target removes the copies as strays, or serves these files without a lease.
	if err := c.data.awaitEpoch(callCtx, m); err != nil {
		return err
	}
	job.bytes.Store(0)
	copier := newCopier(c.data.rpc, m, job.Replicas, &job.bytes)
	g, copyCtx := errgroup.WithContext(callCtx)
	g.SetLimit(maxParallelFiles)
	for _, f := range files {
		g.Go(func() error {
			err := copier.copyFile(copyCtx, f.Data)
			if st, ok := errors.AsType[*wire.Status](err); ok && (st.Class == wire.Errno || st.Class == wire.Broken) {
				job.failures.Store(f.Attr.Ino, err)
				return nil
			}
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	commit := &command.CommitConversion{Replicas: job.Replicas, Epoch: m.Epoch}
	var members []placement.TargetID
	for _, f := range files {
		if _, failed := job.failures.Load(f.Attr.Ino); !failed {
			commit.Files = append(commit.Files, command.CopiedFile{Ino: f.Attr.Ino, DataVersion: f.Attr.DataVersion})
			f.Data.Layout.Replicas = job.Replicas
			members = append(members, m.Members(f.Data)...)
		}
	}
	slices.Sort(members)
	err := errors.Join(c.data.syncTargets(callCtx, m, slices.Compact(members)), failConvertCopied.Pass())
	if err != nil {
		return err
	}
	if err := c.term.Submit(ctx, commit); err != nil {
		return err
	}
	return failConvertCommitted.Pass()
}

// awaitEpoch returns once every online target has m. The others have no lease until they have it too.
func (d *fileData) awaitEpoch(ctx context.Context, m *placement.Map) error {
	unlock, err := d.confirming.Lock(ctx, m.Epoch, true)
	if err != nil {
		return err
	}
	defer unlock()
	if placement.Epoch(d.confirmed.Load()) == m.Epoch {
		return nil
	}
	online := func(_ *placement.Map, t placement.Target) bool { return t.State.Online() }
	err = cluster.ForEachTarget(m, online, func(m *placement.Map, t placement.TargetID) error {
		_, err := rpc.Call(ctx, d.rpc, m.Addr(t), wire.AwaitEpoch, &wire.AwaitEpochRequest{Target: t, Epoch: m.Epoch})
		return err
	})
	if err != nil {
		return err
	}
	d.confirmed.Store(uint64(m.Epoch))
	return nil
}

// awaitCurrentEpoch is awaitEpoch for a map that is no older than the state that the caller has read.
func (d *fileData) awaitCurrentEpoch(ctx context.Context) error {
	m, err := metadata.ReadLocal(d.meta, (*state.State).Map)
	if err != nil {
		return err
	}
	ctx, cancel := d.untilMapChange(ctx, m, func(now *placement.Map) bool { return now.Epoch > m.Epoch })
	defer cancel()
	return d.awaitEpoch(ctx, m)
}
