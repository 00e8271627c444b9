package volume

import (
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
)

// A failed create may have left chunks, which the leader collects only if the numbers are not released.
func TestSuccessorKeepsLeakedInos(t *testing.T) {
	s := newTestVolume(t).newSession(1)
	s.inos.next, s.inos.end = 11, 20
	s.recordLostOps([]command.Op{{Cmd: &command.Create{}, Ino: 10}}, syscall.EIO)
	state, err := s.describe(nil)
	if err != nil {
		t.Fatal(err)
	}
	successor := newTestVolume(t)
	successor.tasks.Stop() // starts no goroutines
	_, start, err := successor.Restore(state)
	if err != nil {
		t.Fatal(err)
	}
	if start(); successor.session.current.Load().inos.isReleasable() {
		t.Error("the successor would release the inode numbers")
	}
}
