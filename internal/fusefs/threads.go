package fusefs

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// nonFatalSignals is the mask of the signals whose default action does not end a process.
const nonFatalSignals = (1<<unix.SIGCHLD | 1<<unix.SIGCONT | 1<<unix.SIGURG | 1<<unix.SIGWINCH |
	1<<unix.SIGSTOP | 1<<unix.SIGTSTP | 1<<unix.SIGTTIN | 1<<unix.SIGTTOU) >> 1

// isDying reports whether a thread is exiting or has a fatal signal pending. It fails if the thread
// is not visible in /proc.
func isDying(tid uint32) (bool, error) {
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", tid))
	if err != nil {
		return false, err
	}
	status := threadStatus(data)
	signals := func(field string) uint64 {
		mask, _ := strconv.ParseUint(status.field(field), 16, 64) // a missing field is an empty set
		return mask
	}
	pending := signals("SigPnd") | signals("ShdPnd")
	handled := signals("SigBlk") | signals("SigIgn") | signals("SigCgt")
	exiting := status.field("VmSize") == "" // a thread drops its address space before it closes its files
	return exiting || pending&^handled&^nonFatalSignals != 0, nil
}

// waitsForOFDLock reports whether a thread with a pending lock request is in fcntl(F_OFD_SETLKW),
// which FUSE does not distinguish from F_SETLKW. It returns false if it may not inspect the thread.
func waitsForOFDLock(tid uint32) bool {
	for delay := time.Millisecond; delay < 2*time.Second; delay *= 2 {
		call, err := os.ReadFile(fmt.Sprintf("/proc/%d/syscall", tid))
		if err != nil {
			return false
		}
		if args := strings.Fields(string(call)); len(args) > 2 { // number, descriptor, command, ...
			return args[2] == fmt.Sprintf("%#x", unix.F_OFD_SETLKW)
		}
		time.Sleep(delay) // the thread has not gone to sleep yet
	}
	return false
}
