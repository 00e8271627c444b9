package server

import (
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// TestOpenUnlinked checks that an unlinked inode can be opened only while it is safe from garbage
// collection.
func TestOpenUnlinked(t *testing.T) {
	now := time.Now()
	s := newSessionTable(1, now, time.Minute, true)
	if !s.open(1, 1, 7, false, now) {
		t.Error("open rejected during the grace period")
	}
	later := now.Add(time.Minute)
	if !s.open(2, 1, 7, false, later) {
		t.Error("open rejected although session 1 has the inode open")
	}
	if s.open(2, 1, 8, false, later) || s.isOpen(8, later) {
		t.Error("opened an unlinked inode that no session has open")
	}
	if !s.open(2, 1, 8, true, later) || !s.isOpen(8, later) {
		t.Error("open of a linked inode rejected")
	}
}

func TestCloseCannotUndoReopen(t *testing.T) {
	now := time.Now()
	s := newSessionTable(1, now, time.Minute, false)
	s.open(1, 1, 7, true, now)
	s.open(1, 3, 7, true, now)
	for seq, want := range []bool{true, true, true, true, false} {
		s.renew(&wire.KeepAliveRequest{Session: 1, Closed: []posix.Ino{7}, OpenSeq: uint64(seq)}, now)
		if got := s.isOpen(7, now); got != want {
			t.Errorf("open after a close of the opens below %d = %v, want %v", seq, got, want)
		}
	}
}
