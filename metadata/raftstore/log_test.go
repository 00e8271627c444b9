package raftstore

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
)

// logModel pairs a log of tiny segments with the entries it is expected to hold.
type logModel struct {
	t       *testing.T
	rnd     *rand.Rand
	fs      *memfs.FS
	log     *diskLog
	entries []*raft.Log // contiguous
	next    uint64      // index of the next entry
}

// TestLogAgainstModel runs random sequences of Raft's log operations, crashes and restarts.
func TestLogAgainstModel(t *testing.T) {
	for seed := range uint64(60) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			m := &logModel{t: t, rnd: rand.New(rand.NewPCG(seed, 0)), fs: memfs.New(), next: 1}
			m.open()
			for range 60 {
				steps := []func(){
					m.append, m.append, m.append, m.append, m.truncateTail, m.compact, m.clear, m.restart, m.crash,
				}
				steps[m.rnd.IntN(len(steps))]()
				m.check()
				if t.Failed() {
					break
				}
			}
			if err := m.log.Close(); err != nil {
				t.Error(err)
			}
		})
	}
}

func (m *logModel) open() {
	m.t.Helper()
	var err error
	m.log, err = openLog(&disk{FS: m.fs, onFail: func(err error) { m.t.Error(err) }}, "", 2<<10)
	if err != nil {
		m.t.Fatal(err)
	}
}

func (m *logModel) append() {
	var batch []*raft.Log
	for range 1 + m.rnd.IntN(4) {
		data := bytes.Repeat([]byte{byte(m.rnd.Uint32())}, m.rnd.IntN(300))
		batch = append(batch, &raft.Log{Index: m.next, Term: m.rnd.Uint64N(1000), Data: data})
		m.next++
	}
	if err := m.log.StoreLogs(batch); err != nil {
		m.t.Error("store:", err)
	}
	m.entries = append(m.entries, batch...)
}

// remove removes entries i to j-1.
func (m *logModel) remove(i, j int) {
	if i == j {
		return
	}
	first := m.entries[i].Index
	if i == 0 {
		first, _ = m.log.FirstIndex() // as Raft does
	}
	if err := m.log.DeleteRange(first, m.entries[j-1].Index); err != nil {
		m.t.Error("delete:", err)
	}
}

// truncateTail deletes a suffix, as a follower does when it conflicts with a new leader's log.
func (m *logModel) truncateTail() {
	if n := len(m.entries); n > 1 {
		from := 1 + m.rnd.IntN(n-1)
		m.remove(from, n)
		m.next = m.entries[from].Index
		m.entries = m.entries[:from]
	}
}

// compact deletes a prefix, as Raft does after a snapshot.
func (m *logModel) compact() {
	if n := len(m.entries); n > 1 {
		to := m.rnd.IntN(n - 1)
		m.remove(0, to)
		m.entries = m.entries[to:]
	}
}

// clear deletes all entries and skips indexes, as Raft does when it installs a snapshot.
func (m *logModel) clear() {
	m.remove(0, len(m.entries))
	m.entries = nil
	m.next += m.rnd.Uint64N(10)
}

func (m *logModel) restart() {
	if err := m.log.Close(); err != nil {
		m.t.Error("close:", err)
	}
	m.open()
}

func (m *logModel) crash() {
	after := m.fs.Crash(m.rnd.Uint64N(4))
	_ = m.log.Close()
	m.fs = after
	m.open()
}

func (m *logModel) check() {
	first, last := uint64(0), uint64(0)
	if n := len(m.entries); n > 0 {
		first, last = m.entries[0].Index, m.entries[n-1].Index
	}
	// a restart may restore a deleted prefix
	if f, err := m.log.FirstIndex(); f > first || first > 0 && f == 0 || err != nil {
		m.t.Errorf("first index %d, %v, want %d", f, err, first)
	}
	if l, err := m.log.LastIndex(); l != last || err != nil {
		m.t.Errorf("last index %d, %v, want %d", l, err, last)
	}
	for _, want := range m.entries {
		var got raft.Log
		if err := m.log.GetLog(want.Index, &got); err != nil || got.Term != want.Term ||
			!bytes.Equal(got.Data, want.Data) {
			m.t.Errorf("entry %d: term %d, %d bytes, %v, want term %d, %d bytes",
				want.Index, got.Term, len(got.Data), err, want.Term, len(want.Data))
			return
		}
	}
}
