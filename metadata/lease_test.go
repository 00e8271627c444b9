package metadata

import (
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

// TestEarliestVote checks how startup and the last heartbeat delay a node's vote.
func TestEarliestVote(t *testing.T) {
	const duration = 100 * time.Millisecond
	for _, tt := range []struct {
		name          string
		lastHeartbeat time.Duration // since startup; 0 means never
		self          bool
		want          time.Duration // since startup
	}{
		{"after startup, other candidate", 0, false, duration},
		{"after startup, self", 0, true, 0},
		{"after heartbeat, other candidate", time.Second, false, time.Second + duration},
		{"after heartbeat, self", time.Second, true, time.Second + duration},
	} {
		t.Run(tt.name, func(t *testing.T) {
			l := &leaderLease{duration: duration, opened: time.Now()}
			l.lastHeartbeat.Store(int64(tt.lastHeartbeat))
			if got := l.earliestVote(tt.self).Sub(l.opened); max(got, 0) != tt.want {
				t.Errorf("may vote after %v, want %v", got, tt.want)
			}
		})
	}
}

// TestQuorumTime lists, for each follower, the send time in seconds of its last acknowledged
// heartbeat. The leader is "self".
func TestQuorumTime(t *testing.T) {
	start := time.Now().Add(-time.Hour)
	for _, tt := range []struct {
		name string
		acks map[raft.ServerID]int
		term uint64 // term of the acknowledgments
		want int    // -1 means no quorum
	}{
		{"majority", map[raft.ServerID]int{"a": 10, "b": 20}, 2, 20},
		{"one unreachable", map[raft.ServerID]int{"b": 20}, 2, 20},
		{"both unreachable", nil, 2, -1},
		{"nonvoter does not count", map[raft.ServerID]int{"n": 30}, 2, -1},
		{"another term", map[raft.ServerID]int{"a": 10, "b": 20}, 1, -1},
	} {
		t.Run(tt.name, func(t *testing.T) {
			l := &leaderLease{}
			for id, at := range tt.acks {
				l.recordAck(tt.term, id, heartbeatAck{sent: start.Add(time.Duration(at) * time.Second)})
			}
			servers := []raft.Server{{ID: "self"}, {ID: "a"}, {ID: "b"}, {ID: "n", Suffrage: raft.Nonvoter}}
			want := start.Add(time.Duration(tt.want) * time.Second)
			if tt.want < 0 {
				want = time.Time{}
			}
			if got := l.quorumTime(2, servers, "self"); !got.Equal(want) {
				t.Errorf("quorumTime = %v, want %v", got, want)
			}
		})
	}
}
