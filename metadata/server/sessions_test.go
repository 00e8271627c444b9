package server

import (
	"testing"
	"time"
)

// TestOpenUnlinked checks that an unlinked inode can be opened only while it is safe from garbage
// collection.
func TestOpenUnlinked(t *testing.T) {
	now := time.Now()
	s := newSessionTable(1, now, true)
	if !s.open(1, 7, false, now) {
		t.Error("open rejected during the grace period")
	}
	later := now.Add(sessionTTL)
	if !s.open(2, 7, false, later) {
		t.Error("open rejected although session 1 has the inode open")
	}
	if s.open(2, 8, false, later) || s.isOpen(8, later) {
		t.Error("opened an unlinked inode that no session has open")
	}
	if !s.open(2, 8, true, later) || !s.isOpen(8, later) {
		t.Error("open of a linked inode rejected")
	}
}
