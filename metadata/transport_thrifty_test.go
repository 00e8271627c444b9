package metadata

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

func TestOnlySpareFollowersPause(t *testing.T) {
	type ack struct {
		after         time.Duration
		from          raft.ServerID
		prev, entries int
		pauses        bool
	}
	for name, tt := range map[string]struct {
		voters string // L leads
		acks   []ack
	}{
		"slower of two": {"Lab", []ack{{0, "a", 0, 1, false}, {0, "b", 0, 1, true}}},
		"faster one stalls": {"Lab", []ack{
			{0, "a", 0, 1, false}, {0, "b", 0, 1, true}, {sparePause, "b", 1, 1, false}, {0, "b", 2, 1, false},
		}},
		"only follower": {"La", []ack{{0, "a", 0, 1, false}}},
		"nonvoter":      {"Lab", []ack{{0, "x", 0, 1, false}, {0, "a", 0, 1, false}}},
		"heartbeat":     {"Lab", []ack{{0, "a", 0, 1, false}, {0, "b", 0, 0, false}}},
		"catching up":   {"Lab", []ack{{0, "a", 999, 1, false}, {0, "b", 0, maxAppendEntries, false}}},
		"never both":    {"Lab", []ack{{0, "a", 0, 1, false}, {0, "b", 0, 1, true}, {0, "a", 0, 1, false}}},
		"five voters": {"Labcd", []ack{
			{0, "a", 0, 1, false}, {0, "b", 0, 1, false}, {0, "c", 0, 1, true}, {0, "d", 0, 1, true},
		}},
	} {
		synctest.Test(t, func(t *testing.T) {
			var voters []raft.Server
			for _, id := range tt.voters {
				voters = append(voters, raft.Server{ID: raft.ServerID(id)})
			}
			p := &followerProgress{voters: func() []raft.Server { return voters }}
			for i, a := range tt.acks {
				time.Sleep(a.after)
				req := &raft.AppendEntriesRequest{Term: 1, PrevLogEntry: uint64(a.prev)}
				req.Entries = make([]*raft.Log, a.entries)
				if pause := p.record(a.from, req); pause > 0 != a.pauses {
					t.Errorf("%s: response %d pauses for %v", name, i, pause)
				}
			}
		})
	}
}

type acceptingTransport struct{ Transport }

func (acceptingTransport) AppendEntries(
	_ raft.ServerID, _ raft.ServerAddress, _ *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	resp.Success = true
	return nil
}

func TestAwaitedFollowerDoesNotPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &followerProgress{voters: func() []raft.Server { return []raft.Server{{ID: "leader"}} }}
		go func() {
			for prev := range uint64(3) {
				req := &raft.AppendEntriesRequest{Term: 1, PrevLogEntry: prev, Entries: make([]*raft.Log, 1)}
				_ = thriftyTransport{acceptingTransport{}, p}.AppendEntries("a", "", req, &raft.AppendEntriesResponse{})
			}
		}()
		synctest.Wait()
		if p.getMatched("a", 1) >= 2 {
			t.Error("a spare follower has not paused")
		}
		c, start := &Consensus{lease: &leaderLease{progress: p}}, time.Now()
		if err := c.awaitEntry(t.Context(), "a", 1, 3); err != nil || time.Since(start) > 0 {
			t.Errorf("got %v after %v", err, time.Since(start))
		}
		time.Sleep(time.Second)
	})
}
