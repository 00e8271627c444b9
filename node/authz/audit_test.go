package authz

import (
	"bytes"
	"encoding/json"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
	"github.com/benchfs/benchfs/transport"
)

// readActions returns the actions in the log, with "?" for each line that is not an entry.
func readActions(t *testing.T, l *AuditLog) string {
	t.Helper()
	_, body, err := l.read(t.Context(), nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer body.Release()
	var actions []string
	for line := range bytes.Lines(body.B) {
		e := (auth.AuditEntry{Action: "?"})
		if len(bytes.TrimSpace(line)) > 0 {
			_ = json.Unmarshal(line, &e)
			actions = append(actions, e.Action)
		}
	}
	return strings.Join(actions, " ")
}

func TestAuditRotation(t *testing.T) {
	disk := memfs.New()
	l := NewAuditLog(disk, ".", "n1", time.Now, zap.NewNop())
	for _, step := range []struct {
		action string
		fill   bool // the current file first
		want   string
	}{{"a", false, "a"}, {"b", true, "a b"}, {"c", false, "a b c"}, {"d", true, "b c d"}} {
		if step.fill {
			if err := l.append(bytes.Repeat([]byte{' '}, maxAuditBytes)); err != nil {
				t.Fatal(err)
			}
		}
		l.Record(transport.Peer{}, step.action, nil)
		if got := readActions(t, NewAuditLog(disk.Crash(1), ".", "n1", time.Now, zap.NewNop())); got != step.want {
			t.Errorf("after %s and a power failure: %q, want %q", step.action, got, step.want)
		}
	}
}

func TestAuditEntryAfterTornWrite(t *testing.T) {
	l := NewAuditLog(memfs.New(), ".", "n1", time.Now, zap.NewNop())
	if err := l.append([]byte(`{"action": "a`)); err != nil {
		t.Fatal(err)
	}
	l.Record(transport.Peer{}, "b", nil)
	if got, want := readActions(t, l), "? b"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestAuditSkipsRepeatedPolls(t *testing.T) {
	l := NewAuditLog(memfs.New(), ".", "n1", time.Now, zap.NewNop())
	for i, step := range []struct {
		run  uint64
		err  error
		want bool
	}{{0, nil, true}, {0, nil, true}, {1, nil, true}, {1, nil, false}, {1, syscall.EIO, true}, {2, nil, true}} {
		if got := l.isFirst(transport.Peer{}, "fsck", step.run, step.err); got != step.want {
			t.Errorf("step %d: recorded = %v, want %v", i, got, step.want)
		}
	}
}
