// Package metadata keeps the replicated metadata: it carries commands through a Raft log into the state machine of package
// metadata/state, on as many nodes as there are. See DESIGN.md.
package metadata

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/internal/vfs"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
)

// Config says where the metadata lies and who this node is. Dir, Node and one of Streams and Transport are required.
type Config struct {
	Dir    string
	Node   placement.Node   // ID never changes; Addr is where the other members reach Raft
	Layout placement.Layout // of files for which nobody chooses one, in a cluster founded here; 0 means 4 MiB and one copy
	// Ephemeral makes a cluster founded here one whose changes are answered before they are on any disk. It does not outlive its machines.
	Ephemeral bool

	// Root is the owner and mode of the root directory of a cluster that this node bootstraps.
	Root state.Root

	ClusterID string // that Dir belongs to, when that is known from elsewhere
	// Others says that the cluster has other members. Metadata that is damaged is then set aside, to be copied from them.
	Others   bool
	Outlived bool // they have gone on without this one, see [HasOutlived]: what Dir has is as good as damaged

	Streams   raft.StreamLayer // connections for Raft; closed with the service
	Transport Transport        // instead of Streams
	FS        vfs.FS           // nil means the operating system's
	Now       func() time.Time // nil means time.Now

	Log        *zap.Logger           // nil means none
	Registerer prometheus.Registerer // nil means none
	Zones      *zones.Set            // counts what the leader sends to each member; nil means nobody

	CacheEntries int           // see [Service.SetCache]
	CacheTTL     time.Duration // see [Service.SetCache]

	// Follows is called before a new cluster map counts on this node. It must not wait.
	Follows func(placement.Epoch)
	// Touched is told what each command has changed, in the order of the log, before anyone learns of its result. It must not
	// wait, and keeps neither argument. Nil means that nobody wants to know.
	Touched func(*command.Header, []state.Touched)

	// MayWait is asked before a read waits for other nodes; its error is the read's. Nil means that reads may wait.
	MayWait func(context.Context) error

	// Heartbeat is how long a follower waits for its leader before it calls an election; 0 means 500 ms. It must be the same
	// on all nodes.
	Heartbeat time.Duration
	// SnapshotBytes is how much log is gathered before a snapshot replaces it, but never less than the snapshot is large;
	// 0 means 8 MiB.
	SnapshotBytes int64

	trailing uint64 // log entries kept behind a snapshot for members that are slow; 0 means 4096
	logBytes int64  // in one file of the log; 0 means 16 MiB
	boot     func() (string, error)
}

func (c Config) withDefaults() Config {
	c.Heartbeat = cmp.Or(c.Heartbeat, 500*time.Millisecond)
	c.SnapshotBytes = cmp.Or(c.SnapshotBytes, 8<<20)
	c.trailing = cmp.Or(c.trailing, 4096)
	c.logBytes = cmp.Or(c.logBytes, 16<<20)
	c.Layout.ChunkBytes = cmp.Or(c.Layout.ChunkBytes, 4<<20)
	c.Layout.Replicas = cmp.Or(c.Layout.Replicas, 1)
	if c.FS == nil {
		c.FS = vfs.OS
	}
	if c.boot == nil {
		c.boot = vfs.Boot
	}
	if c.Now == nil {
		c.Now = time.Now
	}
	if c.Log == nil {
		c.Log = zap.NewNop()
	}
	if c.Registerer == nil {
		c.Registerer = prometheus.NewRegistry()
	}
	return c
}

// Service is a node's part of the metadata. Its methods may be called from any goroutine.
type Service struct {
	cfg      Config
	log      *zap.Logger
	metrics  *instruments
	hadState bool
	joined   atomic.Value // string, the cluster's id as long as only others know it

	logs    *logStore
	snaps   *snapshotStore
	machine *machine
	queue   *queue
	cache   *cache

	entering sync.Mutex    // held while this node begins to take part in Raft, and while it ends
	member   chan struct{} // closed when it takes part; before that there is no raft and no lease
	raft     *raft.Raft
	lease    *lease

	lead    atomic.Pointer[leadership] // nil while another node leads
	led     signal                     // lead is ready
	fault   atomic.Pointer[error]
	failed  chan struct{} // closed when fault is set
	compact chan struct{} // has one element when a snapshot is due

	closing sync.Once
	closed  error
	stopped chan struct{} // closed when Raft has ended
	work    sync.WaitGroup

	proposers sync.WaitGroup
	gate      sync.RWMutex // held for writing while all of the metadata is replaced, for reading by each change
}

// Open restores what Dir holds and takes part in the cluster it belongs to. With an empty directory the service waits for
// [Service.Bootstrap] or [Service.Admit]. Until then it answers no message of Raft's: a member that has lost its metadata has
// forgotten what it promised and acknowledged, and must count in no majority.
func Open(_ context.Context, cfg Config) (_ *Service, err error) {
	cfg = cfg.withDefaults()
	s := &Service{
		cfg: cfg, log: cfg.Log, metrics: newInstruments(), machine: newMachine(), queue: newQueue(),
		failed: make(chan struct{}), stopped: make(chan struct{}), compact: make(chan struct{}, 1), member: make(chan struct{}),
	}
	s.joined.Store(cfg.ClusterID)
	s.machine.onFail, s.machine.grown, s.machine.applied = s.fail, s.checkGrowth, s.queue.applied
	if cfg.Follows != nil {
		s.machine.follows = cfg.Follows
	}
	if cfg.Touched != nil {
		s.machine.touched = cfg.Touched
	}
	s.cache = newCache(cfg)
	err = s.openStores()
	if errors.Is(err, ErrDamaged) && cfg.Others {
		err = s.startOver(err)
	}
	if err == nil && s.hadState {
		err = s.outlive()
	}
	if err == nil && s.hadState {
		if err = vfs.RemoveAll(cfg.FS, s.aside()); err == nil {
			err = s.takePart()
		}
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("open metadata in %s: %w", cfg.Dir, err), s.closeLog())
	}
	s.register(cfg.Registerer)
	for range inFlight {
		s.proposers.Go(s.propose)
	}
	go s.stopOnFault()
	return s, nil
}

func (s *Service) openStores() error {
	s.machine.founded = s.founded
	if err := s.survived(); err != nil {
		return err
	}
	d := &disk{FS: s.cfg.FS, onFail: s.fail, reserve: reserve{fs: s.cfg.FS, name: filepath.Join(s.cfg.Dir, "reserve")}}
	log, snapshots := filepath.Join(s.cfg.Dir, "log"), filepath.Join(s.cfg.Dir, "snapshots")
	for _, dir := range []string{log, snapshots} {
		if err := d.MkdirAll(dir, 0o700); err != nil {
			return err
		}
	}
	for _, dir := range []string{s.cfg.Dir, filepath.Dir(s.cfg.Dir)} {
		if err := d.SyncDir(dir); err != nil {
			return err
		}
	}
	if err := d.reserve.build(); err != nil {
		s.log.Warn("no space reserved for a full disk", zap.Error(err))
	}
	var err error
	if s.snaps, err = openSnapshots(d, snapshots, s.log); err != nil {
		return err
	}
	r, err := openRegister(d, filepath.Join(s.cfg.Dir, "vote.json"))
	if err != nil {
		return err
	}
	l, err := openLog(d, log, s.cfg.logBytes)
	if err != nil {
		return err
	}
	s.logs = &logStore{diskLog: l, register: r, disk: d, snaps: s.snaps}
	if err := s.whole(); err != nil {
		return err
	}
	s.hadState, err = raft.HasExistingState(s.logs, s.logs, s.snaps)
	return err
}

func (s *Service) closeLog() error {
	if s.logs == nil {
		return nil
	}
	return s.logs.Close()
}

func (s *Service) raftConfig() *raft.Config {
	c := raft.DefaultConfig()
	c.LocalID = raft.ServerID(s.cfg.Node.ID)
	c.HeartbeatTimeout = s.cfg.Heartbeat + time.Millisecond // see elect
	c.ElectionTimeout = s.cfg.Heartbeat + time.Millisecond
	c.LeaderLeaseTimeout = s.cfg.Heartbeat
	c.Logger = raftLogger(s.log)
	c.NoLegacyTelemetry = true
	c.ShutdownOnRemove = false
	c.TrailingLogs = s.cfg.trailing
	c.SnapshotThreshold = math.MaxUint64 // takeSnapshots decides
	c.SnapshotInterval = time.Hour
	return c
}

// takePart begins to take part in Raft, with what is in the log.
func (s *Service) takePart() error {
	s.entering.Lock()
	defer s.entering.Unlock()
	select {
	case <-s.stopped:
		return errClosed
	case <-s.member:
		return nil
	default:
	}
	s.lease = newLease(s.cfg, s.ClusterID)
	s.logs.lease = s.lease
	if err := s.startRaft(); err != nil {
		return errors.Join(err, s.lease.Close())
	}
	close(s.member)
	s.work.Go(s.watchLeadership)
	s.work.Go(s.takeSnapshots)
	return s.elect()
}

// takesPart reports whether this node takes part in Raft.
func (s *Service) takesPart() bool {
	select {
	case <-s.member:
		return true
	default:
		return false
	}
}

func (s *Service) startRaft() error {
	cache, err := raft.NewLogCache(cachedLogs, s.logs)
	if err != nil {
		return err
	}
	// In a goroutine of its own, because a log that cannot be read ends the goroutine (see logStore), and one that lacks an
	// entry makes Raft panic.
	done := make(chan struct{})
	go func() {
		defer close(done)
		defer func() {
			if fault := recover(); fault != nil {
				err = fmt.Errorf("log: %w: %v", ErrDamaged, fault)
			}
		}()
		s.raft, err = raft.NewRaft(s.raftConfig(), s.machine, cache, s.logs, s.snaps, s.lease)
	}()
	<-done
	if err == nil && s.raft == nil {
		err = s.Err()
	}
	return err
}

// elect spares a node that is the only voter the wait for a leader: a follower whose timeout is shortened looks at once
// whether it has one.
func (s *Service) elect() error {
	voters, self := 0, false
	for _, v := range s.servers() {
		if v.Suffrage == raft.Voter {
			voters++
			self = self || v.ID == raft.ServerID(s.cfg.Node.ID)
		}
	}
	if voters != 1 || !self {
		return nil
	}
	c := s.raft.ReloadableConfig()
	c.HeartbeatTimeout = s.cfg.Heartbeat
	return s.raft.ReloadConfig(c)
}

// HasState reports whether Dir held metadata when it was opened. A member of a cluster whose directory is empty has lost it.
func (s *Service) HasState() bool { return s.hadState }

// ClusterID returns the id of the cluster this node belongs to, "" before it is known.
func (s *Service) ClusterID() string {
	if id := s.machine.at.Load().Cluster; id != "" {
		return id
	}
	id, _ := s.joined.Load().(string)
	return id
}

// Bootstrap founds a cluster with this node as its only member, and returns when it leads it. A member of any cluster just
// waits until it leads, so what a crash has left half done can be finished by doing it again.
func (s *Service) Bootstrap(ctx context.Context) error {
	if !s.takesPart() {
		self := raft.Server{ID: raft.ServerID(s.cfg.Node.ID), Address: raft.ServerAddress(s.cfg.Node.Addr)}
		members := raft.EncodeConfiguration(raft.Configuration{Servers: []raft.Server{self}})
		if err := s.logs.StoreLog(&raft.Log{Index: 1, Term: 1, Type: raft.LogConfiguration, Data: members}); err != nil {
			return fmt.Errorf("found a cluster: %w", err)
		}
		if err := s.takePart(); err != nil {
			return fmt.Errorf("found a cluster: %w", err)
		}
	}
	_, err := s.waitLeading(ctx)
	return err
}

// Admit has this node take part in a cluster whose leader has made it a member, by [Service.AddMember], in the given term or an
// earlier one. Whoever led before that has no say here.
func (s *Service) Admit(cluster string, term uint64) error {
	if s.takesPart() {
		return nil
	}
	s.joined.Store(cluster)
	r := s.logs.register
	// Its vote in this term counts as given: it may have been, by the member that this node was before it lost its metadata.
	err := errors.Join(r.SetUint64([]byte("LastVoteTerm"), term), r.Set([]byte("LastVoteCand"), []byte("forgotten")), r.SetUint64([]byte("CurrentTerm"), term))
	if err != nil {
		return fmt.Errorf("join a cluster: %w", err)
	}
	return s.takePart()
}

// fail puts the service out of use. It may be called by Raft's own goroutines.
func (s *Service) fail(err error) {
	if !s.fault.CompareAndSwap(nil, &err) {
		return
	}
	close(s.failed)
	s.log.Error("metadata out of use", zap.Error(err))
}

// Err returns the fault that put the service out of use: a write or sync that failed, or a log that cannot be followed.
func (s *Service) Err() error {
	if err := s.fault.Load(); err != nil {
		return *err
	}
	return nil
}

// Wait blocks until the service is out of use and returns the fault, or until ctx ends and returns nil.
func (s *Service) Wait(ctx context.Context) error {
	select {
	case <-s.failed:
		return fmt.Errorf("metadata out of use: %w", s.Err())
	case <-ctx.Done():
		return nil
	}
}

func (s *Service) stopOnFault() {
	select {
	case <-s.failed:
		s.stop()
	case <-s.stopped:
	}
}

// Close hands the leadership on, lets the changes under way finish and closes the log.
func (s *Service) Close() error {
	if s.IsLeader() && len(s.servers()) > 1 {
		ctx, cancel := context.WithTimeout(context.Background(), 2*s.cfg.Heartbeat)
		defer cancel()
		if err := s.TransferLeadership(ctx); err != nil {
			s.log.Info("metadata leadership not handed on", zap.Error(err))
		}
	}
	s.stop()
	return s.closed
}

func (s *Service) stop() {
	s.closing.Do(func() {
		s.queue.close()
		idle := make(chan struct{})
		go func() { s.proposers.Wait(); close(idle) }()
		select {
		case <-idle:
		case <-time.After(4 * s.cfg.Heartbeat): // without a majority nothing finishes
		}
		s.entering.Lock()
		if s.takesPart() {
			_ = s.raft.Shutdown().Error()
		} else if s.cfg.Streams != nil {
			_ = s.cfg.Streams.Close() // nobody has used it
		}
		close(s.stopped)
		s.entering.Unlock()
		<-idle
		s.work.Wait()
		s.closed = errors.Join(s.harden(), s.logs.Close())
	})
}
