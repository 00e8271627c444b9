package metadata

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/kv"
	"github.com/benchfs/benchfs/metadata/raftstore"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

// entryOverheadBytes is an estimate of the fixed cost of replaying one entry, expressed in bytes of log. Without
// it, a log of tiny entries would make a restart slow long before it triggers a snapshot.
const entryOverheadBytes = 512

// fsm applies committed log entries to the state. It implements [raft.BatchingFSM]; Raft calls it
// from a single goroutine.
type fsm struct {
	current     atomic.Pointer[fsmState]
	clusterMap  atomic.Pointer[placement.Map] // latest cluster map
	publishMu   sync.Mutex                    // guards changes of clusterMap
	mapChanged  signal                        // broadcast when clusterMap changes
	logBytes    atomic.Int64                  // log size since the last snapshot, including overhead
	applying    sync.RWMutex                  // held from before a command changes the state until onCommand returns
	onApplied   func(entry []byte, results []command.Result)
	onCommand   func(*command.Header, []state.Modification)
	onLogGrowth func()                     // called after logBytes has increased
	onEpoch     func(placement.Epoch)      // called before a new cluster map is published
	onBootstrap func(ephemeral bool) error // called once the durability class is known
	onFail      func(error)
	features    version.Features
	tables      *diskTables
	err         error // set when an entry cannot be applied; permanent
}

// fsmState is the complete replicated state: the file system and the service's own fields.
type fsmState struct {
	State *state.State // if embedded, each importer would compile a wrapper for each of its methods
	clusterSettings
	now posix.Time // highest timestamp applied; keeps time monotonic across leaders

	forks []wire.Fork // the forced quorums that led to this cluster
}

// Code implements [codec.Message] for the header of a snapshot. Ephemeral is omitted when false.
func (st *fsmState) Code(c *codec.Coder) {
	c.String(&st.Cluster)
	st.Layout.Code(c)
	codec.Int(c, &st.now)
	codec.Messages(c, &st.forks)
	if c.Decoding() && len(c.Bytes()) > 0 || !c.Decoding() && st.Ephemeral {
		c.Bool(&st.Ephemeral)
	}
}

// newFSM returns an fsm whose callbacks do nothing, as for a replay outside Raft.
func newFSM(tables *diskTables) *fsm {
	m := &fsm{features: version.Supported(), tables: tables}
	m.onCommand = func(*command.Header, []state.Modification) {}
	m.onEpoch = func(placement.Epoch) {}
	m.onApplied = func([]byte, []command.Result) {}
	m.onLogGrowth = func() {}
	m.onBootstrap = func(bool) error { return nil }
	m.onFail = func(error) {}
	m.current.Store(&fsmState{State: state.New(placement.Layout{})})
	m.publishMap()
	return m
}

// publishMap publishes the state's cluster map if it has changed.
func (m *fsm) publishMap() {
	if latest := m.current.Load().State.Map(); latest != m.clusterMap.Load() {
		m.publish(latest)
	}
}

// publish makes next the node's cluster map, unless it has a later one. A replica that is catching up lags
// behind the map that its node follows.
func (m *fsm) publish(next *placement.Map) {
	m.publishMu.Lock()
	defer m.publishMu.Unlock()
	if old := m.clusterMap.Load(); old == nil || next != old && next.Epoch >= old.Epoch {
		m.onEpoch(next.Epoch)
		m.clusterMap.Store(next)
		m.mapChanged.broadcast()
	}
}

// ApplyBatch implements [raft.BatchingFSM]. The response to a command entry is a []command.Result.
func (m *fsm) ApplyBatch(logs []*raft.Log) []any {
	responses := make([]any, len(logs))
	for i, l := range logs {
		if l.Type == raft.LogCommand && m.err == nil {
			responses[i] = m.applyOrFail(l)
			m.logBytes.Add(int64(len(l.Data)) + entryOverheadBytes)
		}
	}
	m.onLogGrowth()
	m.tables.throttle(m.current.Load().State)
	return responses
}

// Apply implements [raft.FSM].
func (m *fsm) Apply(l *raft.Log) any { return m.ApplyBatch([]*raft.Log{l})[0] }

// applyOrFail applies one entry. An undecodable entry fails the service, because skipping it would
// make this replica diverge. The response is then an untyped nil.
func (m *fsm) applyOrFail(l *raft.Log) any {
	results, err := m.applyEntry(l)
	if err == nil {
		// Stop at the entry that activates an unknown feature version. Later ones may mean something else.
		err = m.features.Check(m.current.Load().State.Map().FeatureVersion)
	}
	if err != nil {
		m.err = fmt.Errorf("apply log entry %d: %w", l.Index, err)
		m.onFail(m.err)
		return nil
	}

	// The map comes first, so that a caller who gets a result also finds the map that its command has made.
	m.publishMap()
	m.onApplied(l.Data, results)
	return results
}

func (m *fsm) applyEntry(l *raft.Log) (_ []command.Result, err error) {
	// Tables on disk report a failed read by a panic, so that commands need not check each access. It becomes an
	// error here and never a command's result, because the other replicas have not failed.
	defer kv.Recover(&err)
	count, now, body, err := parseEntry(l.Data)
	if err != nil {
		return nil, err
	}

	// An entry without commands creates the cluster. Only the first one counts, since another would wipe the state.
	st := m.current.Load()
	if count == 0 {
		var first bootstrapEntry
		if err := codec.Decode(body, &first); err != nil || st.Cluster != "" {
			return nil, err
		}
		initial := state.NewWithRoot(first.cluster.Layout, first.root)
		next := &fsmState{State: initial, clusterSettings: first.cluster, now: now}
		if err := m.tables.place(next.State); err != nil {
			return nil, err
		}
		m.current.Store(next)
		return nil, m.onBootstrap(next.Ephemeral)
	}

	// All replicas must compute the same timestamps, so the time comes from the entry. It never goes back, although
	// a new leader's clock may be behind its predecessor's.
	st.now = max(st.now, now)

	// The count has not been checked against the body yet, so it must not size the allocation alone.
	results := make([]command.Result, 0, min(count, maxBatch))
	c := codec.NewDecoder(body)
	for range count {
		var e command.Entry
		e.Code(c)
		if c.Err() != nil {
			return nil, c.Err()
		}
		e.Now = st.now
		results = append(results, m.applyCommand(st.State, l.Index, &e))
	}
	return results, c.Finish()
}

func (m *fsm) applyCommand(s *state.State, index uint64, e *command.Entry) command.Result {
	m.applying.Lock()
	defer m.applying.Unlock()
	result := s.Apply(index, e)

	// The leader queues its revocations here, so they exist before any client learns the result. The next
	// command overwrites the list of modifications.
	m.onCommand(&e.Header, s.Modifications())
	return result
}

// Snapshot implements [raft.FSM].
func (m *fsm) Snapshot() (raft.FSMSnapshot, error) {
	if m.err != nil {
		return nil, m.err
	}
	st := m.current.Load()
	f := st.snapshot()

	// A namespace on disk is not written out again. Only its recent changes are committed to the database, whose
	// files are then attached to the snapshot.
	if st.State.OnDisk() {
		f.state = st.State.BeginCheckpoint()
		f.tables = m.tables
	}
	f.coveredBytes = m.logBytes.Swap(0)
	f.fsmLogBytes = &m.logBytes
	return f, nil
}

// snapshot returns a point-in-time image of the state.
func (st *fsmState) snapshot() *fsmSnapshot {
	return &fsmSnapshot{header: appendField(nil, codec.Append(nil, st)), state: st.State.Freeze()}
}

// appendField appends the uint32 length of field and its bytes.
func appendField(b, field []byte) []byte {
	return append(binary.LittleEndian.AppendUint32(b, uint32(len(field))), field...)
}

// readField is the inverse of appendField.
func readField(r io.Reader) ([]byte, error) {
	var n [4]byte
	if _, err := io.ReadFull(r, n[:]); err != nil {
		return nil, err
	}
	var field bytes.Buffer // grows as data arrives; the length is untrusted
	_, err := io.CopyN(&field, r, int64(binary.LittleEndian.Uint32(n[:])))
	return field.Bytes(), err
}

// fsmSnapshot is an immutable image of the state that can be written while commands are applied.
type fsmSnapshot struct {
	header       []byte // cluster settings and timestamp; then the catalog, for a checkpoint
	state        io.WriterTo
	tables       *diskTables // set if state is a checkpoint
	coveredBytes int64       // log bytes covered; added back to fsmLogBytes if Persist fails
	fsmLogBytes  *atomic.Int64
}

// WriteTo implements [io.WriterTo].
func (f *fsmSnapshot) WriteTo(to io.Writer) (int64, error) {
	w := bufio.NewWriterSize(to, 1<<20)
	if _, err := w.Write(f.header); err != nil {
		return 0, err
	}
	n, err := f.state.WriteTo(w)
	flushErr := w.Flush()
	return int64(len(f.header)) + n, cmp.Or(err, flushErr)
}

// Persist implements [raft.FSMSnapshot].
func (f *fsmSnapshot) Persist(to raft.SnapshotSink) (err error) {
	defer func() {
		if err != nil {
			f.fsmLogBytes.Add(f.coveredBytes)
		}
	}()
	if c, ok := f.state.(*state.Checkpoint); ok {
		catalog, err := f.tables.persist(c, to)
		if err != nil {
			return err
		}
		f.header = appendField(f.header, catalog)
	}
	if _, err := f.WriteTo(to); err != nil {
		return err
	}
	return to.Close()
}

// Release implements [raft.FSMSnapshot].
func (*fsmSnapshot) Release() {}

// Restore implements [raft.FSM]. A malformed snapshot can be sent again, but any other error is
// permanent: Raft would fall back to an older snapshot, whose log entries may be gone.
func (m *fsm) Restore(from io.ReadCloser) error {
	if m.err != nil {
		return m.err
	}
	err := m.restore(unwrapSnapshot(from))
	if err == nil {
		return nil
	}
	if err = fmt.Errorf("read snapshot: %w", err); !errors.Is(err, codec.ErrMalformed) {
		m.err = err
		m.onFail(err)
	}
	return err
}

func (m *fsm) restore(snapshot *raftstore.SnapshotReader) error {
	r := bufio.NewReaderSize(snapshot.State, 1<<20)
	header, err := readField(r)
	if err != nil {
		return err
	}
	next := &fsmState{}
	if err := codec.Decode(header, next); err != nil {
		return err
	}
	next.State, err = m.tables.restore(snapshot, r)
	if err != nil {
		return err
	}

	// A release that lacks one of the cluster's features could apply later commands differently from the other
	// replicas. It must stop before any reader sees this state.
	if err = m.features.Check(next.State.Map().FeatureVersion); err != nil {
		return err
	}

	// The snapshot was in the in-memory format, and each start would have to move it to disk again. Pretending that
	// the log is huge makes the next entry trigger a checkpoint.
	if next.State.OnDisk() && snapshot.FilesDir == "" {
		m.logBytes.Store(1 << 50)
	}
	m.current.Store(next)
	m.publishMap()

	// The snapshot replaces the entry that created the cluster, from which the store would otherwise have learned
	// whether it has to sync.
	return m.onBootstrap(next.Ephemeral)
}
