package volume

import (
	"context"
	"maps"
	"sync"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/metacache"
	"github.com/benchfs/benchfs/internal/volume/wait"
)

const (
	// A mount requests delegations from the minStreak-th mutation on, if none was streakGap after the last.
	minStreak = 4
	streakGap = time.Second
	// The ranks of a job create the same few directories. If a host is cut off with such a mkdir queued, another's
	// succeeds, and all that the first has put there is lost. So across hosts, only a long run of them is queued.
	minMkdirStreak = 32

	idleDelegationTime = 5 * time.Second // an unused delegation is returned, so that nobody has to recall it

	// A directory is not requested again for some time, which doubles while it stays contended.
	refusalBackoff       = 100 * time.Millisecond
	recallBackoff        = time.Second
	maxDelegationBackoff = time.Minute
)

// delegationPolicy decides when a session requests directory delegations.
type delegationPolicy struct {
	mu                sync.Mutex
	mutations, mkdirs streak
	backoffs          map[posix.Ino]backoff // by directory; 0 is all
}

type backoff struct {
	delay time.Duration
	until time.Time
}

// streak counts the events since the last pause of streakGap.
type streak struct {
	length int
	last   time.Time
}

func (s *streak) extend() {
	now := time.Now()
	if now.Sub(s.last) > streakGap {
		s.length = 0
	}
	s.length, s.last = s.length+1, now
}

// admit counts a mutation, and reports whether it may be queued.
func (p *delegationPolicy) admit(kind command.Kind, severalHosts bool) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.mutations.extend(); kind != command.KindMkdir || !severalHosts {
		return true
	}
	p.mkdirs.extend()
	return p.mkdirs.length >= minMkdirStreak
}

func (p *delegationPolicy) wants(dir posix.Ino) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	return p.mutations.length >= minStreak && now.After(p.backoffs[dir].until) && now.After(p.backoffs[0].until)
}

// backOff suspends the requests for dir, or for all directories if that is 0.
func (p *delegationPolicy) backOff(dir posix.Ino, atLeast time.Duration) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delay := min(max(2*p.backoffs[dir].delay, atLeast), maxDelegationBackoff)
	setKey(&p.backoffs, dir, backoff{delay, time.Now().Add(delay)})
}

// prune forgets the directories that have not been contended lately.
func (p *delegationPolicy) prune() {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(p.backoffs, func(_ posix.Ino, b backoff) bool { return now.Sub(b.until) > b.delay+streakGap })
}

// acquireAhead follows an rmdir in parent. It requests delegations in the background, so that a
// recursive removal does not wait for a commit in each subdirectory.
func (s *session) acquireAhead(parent posix.Ino) {
	for _, dir := range s.cache.RecordRmdir(parent) {
		s.v.tasks.Go(func() { s.acquireDelegation(s.ctx, dir) })
	}
}

// acquireDelegation requests the delegation of dir, unless that is unlikely to pay off. If a request is
// in progress, it waits for that one and returns true.
func (s *session) acquireDelegation(ctx context.Context, dir posix.Ino) bool {
	if !s.policy.wants(dir) || s.cache.Delegations() >= metacache.MaxDelegations {
		return false
	}
	done := make(chan struct{})
	if other, found := s.delegating.LoadOrStore(dir, done); found {
		return wait.Closed(ctx, other.(chan struct{})) == nil
	}
	defer close(done)
	defer s.delegating.Delete(dir)
	ticket := s.cache.Begin()
	res, err := s.mutate(ctx, &posix.Cred{}, &command.Delegate{Dir: dir})
	if err == nil && s.cache.AddDelegation(ticket, &res) {
		return true
	}
	s.v.Cluster.Log.Debug("directory delegation not granted; mutations remain synchronous", zap.Uint64("ino", uint64(dir)),
		zap.Error(err))
	if err == nil {
		s.returnDelegation(dir)
	}
	if IsErrno(err, syscall.EOPNOTSUPP) {
		dir = 0
	}
	s.policy.backOff(dir, refusalBackoff)
	return false
}

// returnDelegation stops using the delegation of dir, and gives it back after the queued operations.
func (s *session) returnDelegation(dir posix.Ino) pendingOp {
	s.reports.mu.Lock()
	defer s.reports.mu.Unlock()
	s.cache.EndDelegation(dir)
	return s.reports.addOpLocked(command.Op{Cmd: &command.ReturnDelegation{Dir: dir}}, dir)
}

// returnDelegations gives back the delegations that end has ended in the cache.
func (s *session) returnDelegations(end func() []posix.Ino) {
	s.reports.mu.Lock()
	defer s.reports.mu.Unlock()
	s.queueReturnsLocked(end())
}

func (s *session) queueReturnsLocked(dirs []posix.Ino) {
	for _, dir := range dirs {
		s.reports.addOpLocked(command.Op{Cmd: &command.ReturnDelegation{Dir: dir}}, dir)
	}
}

func (s *session) returnIdleDelegations(idle time.Duration) {
	s.returnDelegations(func() []posix.Ino { return s.cache.EndIdleDelegations(idle) })
}
