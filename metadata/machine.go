package metadata

import (
	"bufio"
	"encoding/binary"
	"fmt"
	"io"
	"sync/atomic"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
)

// entryCost is what reading an entry at a restart costs beside its length, in bytes.
const entryCost = 512

// machine applies the log to the state. It implements [raft.BatchingFSM]; Raft calls it from one goroutine.
type machine struct {
	at      atomic.Pointer[moment]
	cluster atomic.Pointer[placement.Map] // the newest cluster map
	changed signal                        // cluster
	pending atomic.Int64                  // bytes of log since the last snapshot, entryCost included
	applied func(entry []byte, results []command.Result)
	touched func(*command.Header, []state.Touched)
	grown   func()                     // pending has grown
	follows func(placement.Epoch)      // called before a new cluster map counts
	founded func(ephemeral bool) error // the cluster's class is known
	onFail  func(error)
	broken  error // the log cannot be followed any further
}

// moment is the state, and what the service itself keeps beside it.
type moment struct {
	*state.State
	founding
	now posix.Time // of the newest entry: time never goes back, whoever leads
}

func newMachine() *machine {
	m := &machine{touched: func(*command.Header, []state.Touched) {}, follows: func(placement.Epoch) {}}
	m.at.Store(&moment{State: state.New(placement.Layout{})})
	m.publish()
	return m
}

// publish makes the state's cluster map known when it is new.
func (m *machine) publish() {
	if now := m.at.Load().Map(); now != m.cluster.Load() {
		m.follows(now.Epoch)
		m.cluster.Store(now)
		m.changed.broadcast()
	}
}

// ApplyBatch implements [raft.BatchingFSM]. The answer to an entry of commands is a []command.Result.
func (m *machine) ApplyBatch(logs []*raft.Log) []any {
	answers := make([]any, len(logs))
	for i, l := range logs {
		if l.Type == raft.LogCommand && m.broken == nil {
			answers[i] = m.follow(l)
			m.pending.Add(int64(len(l.Data)) + entryCost)
		}
	}
	m.grown()
	return answers
}

// Apply implements [raft.FSM].
func (m *machine) Apply(l *raft.Log) any { return m.ApplyBatch([]*raft.Log{l})[0] }

// follow applies one entry. An entry that cannot be read ends the service: whoever skips one has another state than the rest.
func (m *machine) follow(l *raft.Log) []command.Result {
	results, err := m.apply(l)
	if err != nil {
		m.broken = fmt.Errorf("apply log entry %d: %w", l.Index, err)
		m.onFail(m.broken)
		return nil
	}
	m.publish()
	m.applied(l.Data, results)
	return results
}

func (m *machine) apply(l *raft.Log) ([]command.Result, error) {
	count, now, body, err := unseal(l.Data)
	if err != nil {
		return nil, err
	}
	at := m.at.Load()
	if count == 0 {
		var first bootstrapEntry
		if err := codec.Decode(body, &first); err != nil || at.Cluster != "" {
			return nil, err
		}
		next := &moment{State: state.NewWithRoot(first.cluster.Layout, first.root), founding: first.cluster, now: now}
		m.at.Store(next)
		return nil, m.founded(next.Ephemeral)
	}
	at.now = max(at.now, now)
	results := make([]command.Result, 0, min(count, maxBatch))
	c := codec.NewDecoder(body)
	for range count {
		var e command.Entry
		if e.Code(c); c.Err() != nil {
			return nil, c.Err()
		}
		e.Now = at.now
		results = append(results, at.Apply(l.Index, &e))
		m.touched(&e.Header, at.Touched())
	}
	return results, c.Finish()
}

// Snapshot implements [raft.FSM].
func (m *machine) Snapshot() (raft.FSMSnapshot, error) {
	if m.broken != nil {
		return nil, m.broken
	}
	f := m.at.Load().freeze()
	f.log, f.pending = m.pending.Swap(0), &m.pending
	return f, nil
}

// freeze returns the moment in the form in which it is kept.
func (at *moment) freeze() *frozen {
	head := codec.NewEncoder(make([]byte, 4))
	codeFounding(head, &at.founding, func() { codec.Int(head, &at.now) })
	b := head.Bytes()
	binary.LittleEndian.PutUint32(b, uint32(len(b)-4))
	return &frozen{head: b, state: at.Freeze()}
}

// frozen is a state on its way to a snapshot.
type frozen struct {
	head    []byte // length, then the founding and the time
	state   io.WriterTo
	log     int64 // bytes of log it makes dispensable
	pending *atomic.Int64
}

// WriteTo implements [io.WriterTo].
func (f *frozen) WriteTo(to io.Writer) (int64, error) {
	w := bufio.NewWriterSize(to, 1<<20)
	if _, err := w.Write(f.head); err != nil {
		return 0, err
	}
	n, err := f.state.WriteTo(w)
	if err == nil {
		err = w.Flush()
	}
	return int64(len(f.head)) + n, err
}

// Persist implements [raft.FSMSnapshot].
func (f *frozen) Persist(to raft.SnapshotSink) error {
	_, err := f.WriteTo(to)
	if err == nil {
		err = to.Close()
	}
	if err != nil {
		f.pending.Add(f.log)
	}
	return err
}

// Release implements [raft.FSMSnapshot].
func (*frozen) Release() {}

// Restore implements [raft.FSM].
func (m *machine) Restore(from io.ReadCloser) error {
	r := bufio.NewReaderSize(from, 1<<20)
	var n [4]byte
	if _, err := io.ReadFull(r, n[:]); err != nil {
		return fmt.Errorf("read snapshot: %w", err)
	}
	head := make([]byte, min(binary.LittleEndian.Uint32(n[:]), 1<<16))
	if _, err := io.ReadFull(r, head); err != nil {
		return fmt.Errorf("read snapshot: %w", err)
	}
	next := &moment{}
	c := codec.NewDecoder(head)
	codeFounding(c, &next.founding, func() { codec.Int(c, &next.now) })
	err := c.Finish()
	if err == nil {
		next.State, err = state.Read(r)
	}
	if err != nil {
		return fmt.Errorf("read snapshot: %w", err)
	}
	m.at.Store(next)
	m.publish()
	return m.founded(next.Ephemeral)
}
