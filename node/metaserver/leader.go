package metaserver

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/metrics"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/node/cluster"
	"github.com/benchfs/benchfs/node/metaserver/caps"
	"github.com/benchfs/benchfs/rpc"
)

// leader is the metadata server's volatile state for one term.
//
// A request uses the same leader from start to finish, so it may still hold one whose term has
// ended. It therefore reads and proposes through term, and checks term before it acknowledges
// anything that depends on the tables below. See DESIGN.md.
type leader struct {
	term     metadata.Term
	sessions *sessionTable
	caps     *caps.Table
	locks    lockQueue
	turns    rpc.KeyLocks[posix.Ino]
	rates    rateAllocator
	gc       *garbageCollector
	quotas   quotaWork
	watches  watchTable
	gates    gateTable
	importer *importer

	changedAt atomic.Pointer[time.Time] // see findLastChange

	// Shared by all terms.
	cfg             Config
	limits          *limits
	data            *fileData
	snapshotMetrics *snapshotMetrics
	capMetrics      capMetrics
	stubEvents      *metrics.CounterVec
	admitReport     zones.ReportFilter

	announcements sync.WaitGroup // calls of Config.AnnounceExpiry
}

func (s *Server) newLeader(term metadata.Term, st *state.State) *leader {
	now := time.Now()
	table := caps.New(term.Number(), st.Version(), s.cfg.MaxCapabilities, s.cfg.LeaseDuration(), st.HasMounts(), now)
	l := &leader{
		term:            term,
		sessions:        newSessionTable(now, s.cfg.SessionTimeout, st.Sessions()),
		caps:            table,
		importer:        newImporter(s.cfg, term),
		rates:           rateAllocator{groups: map[limitKey]*rateGroup{}},
		cfg:             s.cfg,
		limits:          s.limits,
		data:            s.data,
		snapshotMetrics: s.snapshots,
		capMetrics:      s.caps,
		stubEvents:      s.stubs,
		admitReport:     s.reports,
	}
	l.gc = &garbageCollector{
		cfg: s.cfg, term: term, sessions: l.sessions, caps: l.caps, due: make(chan struct{}, 1),
		passing: semaphore.NewWeighted(1), emptied: map[posix.Ino]bool{},
	}
	l.changedAt.Store(&now) // the changes of earlier terms are no later
	l.caps.InheritShares(st.ListShares())
	context.AfterFunc(term.Context(), l.sessions.dropMounts)
	return l
}

// run does the leader's background work until ctx is canceled.
func (l *leader) run(ctx context.Context) error {
	var wg sync.WaitGroup
	wg.Go(func() { l.sweepLockQueue(ctx) })
	// Separate loops, so that a job waiting for a hung target does not delay the others.
	wg.Go(func() { cluster.RunJobs(ctx, l.cfg.Log, l.data.finishFences, l.data.commitBlocks) })
	wg.Go(func() { l.gc.run(ctx) })
	wg.Go(func() { cluster.RunJobs(ctx, l.cfg.Log, l.finishQuotas) })
	wg.Go(func() { cluster.RunJobs(ctx, l.cfg.Log, l.settleDirtyMarkers, l.pruneWatches) })
	cluster.RunJobs(ctx, l.cfg.Log, l.expireSessions, l.maintainCaps)
	awaitImports := l.importer.tasks.Stop()
	awaitImports()
	l.announcements.Wait()
	wg.Wait()
	return nil
}
