package metaserver

import (
	"testing"
	"time"

	"github.com/benchfs/benchfs/metadata/state"
)

// A session's first renewal in a term keeps it alive but does not list its open files.
func TestGraceLastsUntilOpensAreKnown(t *testing.T) {
	start := time.Now()
	now, all := start.Add(61*time.Second), []state.Session{{ID: 1}}
	for name, finish := range map[string]func(*sessionTable){
		"reported": func(s *sessionTable) { s.markReported(1) },
		"ended":    func(s *sessionTable) { s.end(1) },
		"missing":  func(s *sessionTable) { s.expired(nil, now) },
	} {
		s := newSessionTable(start, time.Minute, all)
		s.touch(1, start.Add(59*time.Second))
		if len(s.expired(all, now)) > 0 || !s.mayLackOpens(now) {
			t.Fatal("the open files of a live session can be collected")
		}
		finish(s)
		if s.mayLackOpens(now) {
			t.Errorf("%s: the grace period continues", name)
		}
	}
}

// The check for expiry can see a session before the request that has opened it continues.
func TestNewSessionGetsFullTTL(t *testing.T) {
	start := time.Now()
	now, all := start.Add(time.Hour), []state.Session{{ID: 1}, {ID: 2}}
	s := newSessionTable(start, time.Minute, all[:1])
	if got := s.expired(all, now); len(got) != 1 || got[0] != 1 {
		t.Errorf("sessions %v have expired, want only the inherited one", got)
	}
	if got := s.expired(all[1:], now.Add(61*time.Second)); len(got) != 1 {
		t.Error("a session that was never used does not expire")
	}
}
