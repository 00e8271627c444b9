package metadata

import (
	"testing"

	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"
)

// TestRaftLogger checks levels, fields and the sampling of repeated messages.
func TestRaftLogger(t *testing.T) {
	core, seen := observer.New(zapcore.DebugLevel)
	l := newRaftLogger(zap.New(core))
	l.Info("entering leader state", "term", 2)
	l.Named("net").With("peer", "a").Warn("rejected")
	for range 100 {
		l.Error("no heartbeat", "peer", "b")
	}
	for i, want := range []struct {
		level  zapcore.Level
		msg    string
		fields map[string]any
	}{
		{zapcore.DebugLevel, "entering leader state", map[string]any{"term": "2"}},
		{zapcore.InfoLevel, "rejected", map[string]any{"peer": "a"}},
		{zapcore.WarnLevel, "no heartbeat", map[string]any{"peer": "b"}},
	} {
		got := seen.All()[i]
		for k, v := range want.fields {
			if got.Level != want.level || got.Message != want.msg || got.ContextMap()[k] != v {
				t.Errorf("entry %d: %s %q %v, want %s %q %v", i, got.Level, got.Message, got.ContextMap(), want.level, want.msg, want.fields)
			}
		}
	}
	if n := seen.FilterMessage("no heartbeat").Len(); n > 6 { // the loop may span two sampling intervals
		t.Errorf("%d of 100 identical messages logged", n)
	}
}
