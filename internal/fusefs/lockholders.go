package fusefs

import (
	"slices"
	"strings"

	"github.com/benchfs/benchfs/internal/volume"
)

// thread is the caller of a request. It is 0 for writeback and for other PID namespaces.
type thread uint32

// ReliesOn implements volume.Caller. A lock protects the process that took it and that process's
// descendants. A lock of an open file description also protects the process that opened it and its
// descendants, as in `(flock 9; command) 9>file`. In case of doubt, the answer is true.
func (t thread) ReliesOn(l volume.LockOrigin, opener volume.Caller) bool {
	if t == 0 { // writeback
		t, _ = opener.(thread)
	}
	var holders []uint32
	if pid, _, ok := thread(l.PID).findProcess(); ok {
		holders = append(holders, pid)
	}
	if l.Flock || len(holders) == 0 { // a record lock that outlives its process is an OFD lock
		lockOpener, _ := l.Opener.(thread)
		if pid, _, ok := lockOpener.findProcess(); ok {
			holders = append(holders, pid)
		}
	}
	if len(holders) == 0 {
		return true // some process has inherited the descriptor
	}
	for {
		pid, parent, ok := t.findProcess()
		if !ok || slices.Contains(holders, pid) {
			return true
		}
		if t = thread(parent); parent <= 1 {
			return slices.Contains(holders, parent)
		}
	}
}

// findProcess returns the IDs of the thread's process and of its parent. It fails if the thread has
// exited or is not visible in /proc.
func (t thread) findProcess() (pid, parent uint32, ok bool) {
	s := threadStatus(readProc(uint32(t), "status"))
	ids := parseIDs(s.field("Tgid") + " " + s.field("PPid"))
	if len(ids) != 2 || strings.HasPrefix(s.field("State"), "Z") && s.field("Threads") == "1" {
		return 0, 0, false
	}
	return ids[0], ids[1], true
}
