package server

import (
	"syscall"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/metadata/state"
)

// TestLeaseDuration checks how the duration depends on an inode's age and state.
func TestLeaseDuration(t *testing.T) {
	const duration = 10 * time.Second
	now := time.Now()
	for _, tt := range []struct {
		name string
		attr posix.Attr
		age  time.Duration // time since the last change
		want uint32
	}{
		{"old", posix.Attr{Mode: syscall.S_IFDIR}, time.Hour, 10_000},
		{"changed two seconds ago", posix.Attr{Mode: syscall.S_IFDIR}, 2 * time.Second, 2000},
		{"changed just now", posix.Attr{Mode: syscall.S_IFDIR}, 10 * time.Millisecond, 0},
		{"being written", posix.Attr{Mode: syscall.S_IFREG, Writing: true}, time.Hour, 0},
		{"setuid", posix.Attr{Mode: syscall.S_IFREG | syscall.S_ISUID | 0o755}, time.Hour, 0},
	} {
		t.Run(tt.name, func(t *testing.T) {
			l := newLeaseTable(1, now, duration, false)
			tt.attr.Ino, tt.attr.Ctime = 7, posix.TimeOf(now.Add(-tt.age))
			if ms := l.grant(1, &tt.attr, now); ms != 0 {
				t.Errorf("granted %d ms to a session that does not poll for recalls", ms)
			}
			l.pollRecalls(1, 0)
			if ms := l.grant(1, &tt.attr, now); ms != tt.want {
				t.Errorf("%d ms, want %d", ms, tt.want)
			}
		})
	}
}

// TestRecall modifies an inode leased to two mounts from one of them.
func TestRecall(t *testing.T) {
	l := newLeaseTable(3, time.Now(), time.Hour, false)
	l.pollRecalls(1, 0)
	_, notify := l.pollRecalls(2, 0)
	dir := posix.Attr{Ino: 7, Mode: syscall.S_IFDIR}
	for session := range uint64(2) {
		if l.grant(session+1, &dir, time.Now()) == 0 {
			t.Fatal("no lease")
		}
	}
	l.recallChanged(&command.Header{Session: 1, Seq: 5}, []state.Modification{{Ino: 8}, {Ino: 7, Name: "new"}})
	<-notify
	if list, _ := l.pollRecalls(1, 0); len(list) != 0 {
		t.Errorf("mount received a recall for its own change: %v", list)
	}
	list, _ := l.pollRecalls(2, 0)
	if len(list) != 1 || list[0].Ino != 7 || list[0].Name != "new" {
		t.Fatalf("recalls %v", list)
	}
	if again, _ := l.pollRecalls(2, list[0].ID); len(again) != 0 {
		t.Errorf("recall delivered twice: %v", again)
	}
	recalls := l.outstanding(changeID{1, 5})
	if len(recalls) != 1 {
		t.Fatalf("the change waits for %d recalls", len(recalls))
	}
	select {
	case <-recalls[0].done:
		t.Error("recall completed before it was acknowledged")
	default:
	}
	l.ackRecall(2, list[0].ID)
	<-recalls[0].done
	l.recallChanged(&command.Header{Session: 1, Seq: 6}, []state.Modification{{Ino: 7}})
	recalls = l.outstanding(changeID{1, 6})
	l.dropSession(2)
	<-recalls[0].done // completed by the end of the session
}
