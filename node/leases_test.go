package node

import (
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
)

// TestLeaseGiven asks for leases on a directory that others left alone for different times.
func TestLeaseGiven(t *testing.T) {
	const length = 10 * time.Second
	now := time.Now()
	for _, tt := range []struct {
		name    string
		attr    posix.Attr
		changed time.Duration // ago
		want    uint32
	}{
		{"old", posix.Attr{Mode: syscall.S_IFDIR}, time.Hour, 10_000},
		{"changed two seconds ago", posix.Attr{Mode: syscall.S_IFDIR}, 2 * time.Second, 2000},
		{"changed just now", posix.Attr{Mode: syscall.S_IFDIR}, 10 * time.Millisecond, 0},
		{"being written", posix.Attr{Mode: syscall.S_IFREG, Writing: true}, time.Hour, 0},
		{"setuid", posix.Attr{Mode: syscall.S_IFREG | syscall.S_ISUID | 0o755}, time.Hour, 0},
	} {
		t.Run(tt.name, func(t *testing.T) {
			var l leases
			l.lead(1, now, length, false)
			tt.attr.Ino, tt.attr.Ctime = 7, posix.TimeOf(now.Add(-tt.changed))
			if ms := l.give(1, &tt.attr, now); ms != 0 {
				t.Errorf("%d ms for a session that asks for no recalls", ms)
			}
			l.pending(1, 0)
			if ms := l.give(1, &tt.attr, now); ms != tt.want {
				t.Errorf("%d ms, want %d", ms, tt.want)
			}
		})
	}
}

// TestRecall changes an inode that two mounts hold, one of which makes the change.
func TestRecall(t *testing.T) {
	var l leases
	l.lead(3, time.Now(), time.Hour, false)
	l.pending(1, 0)
	_, more := l.pending(2, 0)
	dir := posix.Attr{Ino: 7, Mode: syscall.S_IFDIR}
	for session := range uint64(2) {
		if l.give(session+1, &dir, time.Now()) == 0 {
			t.Fatal("no lease")
		}
	}
	l.changed(&command.Header{Session: 1, Seq: 5}, []state.Touched{{Ino: 8}, {Ino: 7, Name: "new"}})
	<-more
	if list, _ := l.pending(1, 0); len(list) != 0 {
		t.Errorf("a mount is told of its own change: %v", list)
	}
	list, _ := l.pending(2, 0)
	if len(list) != 1 || list[0].Ino != 7 || list[0].Name != "new" {
		t.Fatalf("recalls %v", list)
	}
	if again, _ := l.pending(2, list[0].ID); len(again) != 0 {
		t.Errorf("told twice: %v", again)
	}
	recalls, _, _ := l.outstanding(changeID{1, 5})
	if len(recalls) != 1 {
		t.Fatalf("the change waits for %d recalls", len(recalls))
	}
	select {
	case <-recalls[0].done:
		t.Error("over before the mount said so")
	default:
	}
	l.recalled(2, list[0].ID)
	<-recalls[0].done
	l.changed(&command.Header{Session: 1, Seq: 6}, []state.Touched{{Ino: 7}})
	recalls, _, _ = l.outstanding(changeID{1, 6})
	l.forget(2)
	<-recalls[0].done // its mount is gone
}
