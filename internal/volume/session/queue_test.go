package session

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/wait"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/losses"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

// newTestSession returns a session that has no leader and has not been started.
func newTestSession(t *testing.T) *Session {
	env := &Env{Tasks: wait.NewGroup(), Losses: losses.New(zap.NewNop(), func(losses.File) {})}
	env.Cluster = route.New(env.Tasks.Ctx, nil, time.Minute, rpc.ClientConfig{Log: zap.NewNop()})
	t.Cleanup(func() { env.Tasks.Stop()() })
	return New(env, 1, nil)
}

// leader records what a queue commits, one string per command. It refuses the operations on the name "bad".
type leader struct{ commands []string }

func (l *leader) commit(cmd command.Command) (res command.Result, err error) {
	var names []string
	if b, ok := cmd.(*command.Batch); ok {
		for _, op := range b.Ops {
			name := command.Paths(op.Cmd)[0].Path
			if name == "bad" {
				err = syscall.EEXIST
				break
			}
			names = append(names, name)
			res.Applied++
		}
	} else {
		for _, r := range cmd.(*command.ReportWrites).Files {
			names = append(names, fmt.Sprint(r.Ino))
		}
	}
	l.commands = append(l.commands, strings.Join(names, " "))
	return res, err
}

// reporter counts the finished reports of a file.
type reporter struct {
	ino      posix.Ino
	finished int
}

func (r *reporter) TakeReport() command.WriteReport           { return command.WriteReport{Ino: r.ino} }
func (r *reporter) FinishReport(*command.WriteReport, uint64) { r.finished++ }

const dir = 7

func withQueue(t *testing.T, test func(*testing.T, *Session, *leader)) {
	synctest.Test(t, func(t *testing.T) {
		s, l := newTestSession(t), &leader{}
		s.Queue.commit = l.commit
		s.env.Tasks.Go(s.Queue.run)
		test(t, s, l)
	})
}

func queueOp(s *Session, cmd command.Command) Pending {
	return s.Dirs.Predict(s.Ctx, &command.Op{Cmd: cmd}, func() *metacache.Outcome {
		return &metacache.Outcome{Touched: []posix.Ino{dir}}
	})
}

func create(name string) command.Command {
	return &command.Create{At: command.At{Dir: dir, Path: name}}
}

func unlink(name string) command.Command {
	return &command.Unlink{At: command.At{Dir: dir, Path: name}}
}

func TestBurstSharesCommands(t *testing.T) {
	withQueue(t, func(t *testing.T, s *Session, l *leader) {
		w, closed := &reporter{ino: 8}, &reporter{ino: 9}
		s.Queue.Add(w)
		queueOp(s, create("a"))
		s.Queue.AddDeferred(closed)
		s.Queue.Add(w)
		queueOp(s, unlink("b"))
		if l := s.Queue.backlog(); !l.Changes(dir) || l.Changes(8) {
			t.Error("the backlog must have only the directory")
		}
		time.Sleep(time.Second)
		s.Queue.ReleaseDeferred()
		err := s.Queue.Flush(t.Context())
		if want := []string{"a b", "8", "9"}; err != nil || !slices.Equal(l.commands, want) || w.finished != 1 {
			t.Errorf("committed %q, %v, with %d reports; want %q", l.commands, err, w.finished, want)
		}
	})
}

// After a failure, a queued unlink might remove the only copy of a file.
func TestFailureStopsQueuedRemovals(t *testing.T) {
	withQueue(t, func(t *testing.T, s *Session, l *leader) {
		var failed []bool
		for _, p := range []Pending{
			queueOp(s, create("a")), queueOp(s, create("bad")), queueOp(s, unlink("b")), queueOp(s, create("c")),
		} {
			failed = append(failed, errors.Is(p.Wait(t.Context()), syscall.EIO))
		}
		want := []string{"a", fmt.Sprint(dir), "c"} // the loss is reported once, and before any later operation
		if !slices.Equal(failed, []bool{false, true, true, false}) || !slices.Equal(l.commands, want) {
			t.Errorf("failed: %v, committed %q", failed, l.commands)
		}
		if first, second := s.env.SyncErrors.Take(dir), s.env.SyncErrors.Take(dir); first == nil || second != nil {
			t.Errorf("fsync returns %v and then %v, want one error", first, second)
		}
	})
}

func TestSlowCommitMakesOperationsSynchronous(t *testing.T) {
	withQueue(t, func(t *testing.T, s *Session, _ *leader) {
		s.Queue.commit = func(command.Command) (command.Result, error) {
			return command.Result{}, wait.Closed(s.Ctx, nil)
		}
		queueOp(s, create("a"))
		time.Sleep(2 * maxCommitLag)
		if queueOp(s, create("b")) != (Pending{}) {
			t.Error("the operation was queued")
		}
		s.cancel()
		if err := s.Queue.IgnoreEnd(s.Queue.Flush(t.Context())); err != nil || s.env.SyncErrors.Take(dir) == nil {
			t.Errorf("Flush = %v, or the end of the session has lost nothing", err)
		}
	})
}

// A lost create fails the fsync of its directory, and that of the file through any handle.
func TestLostCreateFailsSync(t *testing.T) {
	const file = 8
	s := newTestSession(t)
	ops := []command.Op{{Cmd: create("f"), Ino: file}}
	s.Queue.recordLostOps(&batch{ops: ops}, 0, len(ops), syscall.EEXIST)
	for _, ino := range []posix.Ino{dir, file} {
		if err := s.env.SyncErrors.Take(ino); !errors.Is(err, syscall.EIO) {
			t.Errorf("Take(%d) = %v, want EIO", ino, err)
		}
	}
}

// A failed create may have left chunks, which the leader collects only if the numbers are not released.
func TestFailedCreateKeepsInos(t *testing.T) {
	s := newTestSession(t)
	s.Dirs.nextIno, s.Dirs.endIno = 11, 20
	if !s.Dirs.mayReleaseInos() {
		t.Fatal("the session would keep its inode numbers, although nothing has failed")
	}
	ops := []command.Op{{Cmd: &command.Create{}, Ino: 10}}
	s.Queue.recordLostOps(&batch{ops: ops}, 0, len(ops), syscall.EIO)
	if s.Dirs.mayReleaseInos() {
		t.Error("the session would release its inode numbers after a failed create")
	}
}

// Revocations reach the cache once, although both the stream and renewals carry them. The stream's next call
// acknowledges those that complete in time.
func TestStreamAcknowledgesCompletedRevocations(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		in := newTestSession(t).Stream
		var begun []uint64
		in.begin = func(r *wire.Revocation) func(context.Context) error {
			begun = append(begun, r.Seq)
			return func(ctx context.Context) error {
				return map[uint64]func() error{
					1: func() error {
						if !backoff.Sleep(ctx, maxAckDelay/2) {
							return ctx.Err()
						}
						return nil
					},
					2: func() error { return syscall.EIO },
					3: func() error { return wait.Closed(ctx, nil) },
				}[r.Seq]()
			}
		}
		in.acks.hold()
		in.receive(&wire.StreamReply{Revocations: []wire.Revocation{{Seq: 1}, {Seq: 2}}})
		in.receive(&wire.StreamReply{Revocations: []wire.Revocation{{Seq: 2}, {Seq: 3}}})
		if acks := in.acks.collect(); !slices.Equal(begun, []uint64{1, 2, 3}) || !slices.Equal(acks, []uint64{1}) {
			t.Errorf("applied %v and acknowledged %v, want [1 2 3] and [1]", begun, acks)
		}
		in.acks.hold() // the last one needs no leader then
	})
}

func TestDelegationBackoffDoubles(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newTestSession(t).Dirs
		for range minStreak {
			if d.Wants(dir) {
				t.Error("a few mutations request a delegation")
			}
			d.Admit(command.KindCreate, true)
		}
		d.backOff(command.Delegate{Dir: dir}, recallBackoff)
		d.backOff(command.Delegate{Dir: dir}, recallBackoff)
		time.Sleep(recallBackoff * 3 / 2)
		early, other := d.Wants(dir), d.Wants(dir+1)
		time.Sleep(recallBackoff)
		if early || !other || !d.Wants(dir) {
			t.Errorf("wanted during the back-off: %t, after it: %t; another directory: %t", early, d.Wants(dir), other)
		}
	})
}

func TestConflictsLimitRequestsToRepeatedDirectories(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newTestSession(t).Dirs
		for other := range posix.Ino(maxConflicts) {
			d.backOff(command.Delegate{Dir: dir + 1 + other}, refusalBackoff)
		}
		for n := 1; n <= minStreak; n++ {
			if got := d.recordNeed(dir); got != (n == minStreak) {
				t.Errorf("mutation %d requests: %t", n, got)
			}
		}
		time.Sleep(2 * streakGap)
		if !d.recordNeed(dir + 1) {
			t.Error("old conflicts still count")
		}
	})
}

func TestOnlyContendedDirectoriesLimitOtherRequests(t *testing.T) {
	for refusal, wantOthers := range map[syscall.Errno]bool{syscall.EBUSY: false, command.ErrStillCached: true} {
		synctest.Test(t, func(t *testing.T) {
			d := newTestSession(t).Dirs
			d.mutate = func(context.Context, time.Duration, *posix.Cred, command.Command) (wire.MutateReply, error) {
				return wire.MutateReply{}, wire.Fail(refusal)
			}
			for range minStreak {
				d.Admit(command.KindUnlink, true)
			}
			for other := range posix.Ino(maxConflicts) {
				d.request(t.Context(), command.Delegate{Dir: dir + 1 + other}, nil)
			}

			if d.Wants(dir + 1) {
				t.Errorf("after %v, the directory is requested again at once", refusal)
			}
			if got := d.recordNeed(dir) && d.Wants(dir); got != wantOthers {
				t.Errorf("after %v, another directory is requested: %t, want %t", refusal, got, wantOthers)
			}
		})
	}
}
