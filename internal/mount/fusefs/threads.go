package fusefs

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
	"unsafe"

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

// mayInspect reports whether the mount can see a thread's descriptors and where it sleeps. The same
// permission guards the link that it reads.
func mayInspect(tid uint32) bool {
	_, err := os.Readlink(fmt.Sprintf("/proc/%d/root", tid))
	return err == nil
}

// readSyscall returns the number and arguments of the system call in which a thread waits for a
// response, or nil if it may not inspect the thread.
func readSyscall(tid uint32) []string {
	for delay := 50 * time.Microsecond; delay < 2*time.Second; delay *= 2 {
		call := readProc(tid, "syscall")
		if call == "" {
			break
		}
		if args := strings.Fields(call); len(args) > 2 {
			return args
		}
		time.Sleep(delay) // the thread has not gone to sleep yet
	}
	return nil
}

// waitsForOFDLock reports whether a thread with a pending lock request is known to be in
// fcntl(F_OFD_SETLKW), which FUSE does not distinguish from F_SETLKW.
func waitsForOFDLock(tid uint32) bool {
	call := readSyscall(tid) // number, descriptor, command, ...
	return call != nil && call[2] == fmt.Sprintf("%#x", unix.F_OFD_SETLKW)
}

// isInRead reports whether a thread with a pending getattr is known to be in a read, which FUSE
// does not distinguish from a seek.
func isInRead(tid uint32) bool {
	call := readSyscall(tid)
	if call == nil {
		return false
	}
	number, _ := strconv.Atoi(call[0])
	reads := []int{unix.SYS_READ, unix.SYS_PREAD64, unix.SYS_READV, unix.SYS_PREADV, unix.SYS_PREADV2}
	return slices.Contains(reads, number)
}

// hasAppendFlag reports whether a thread with a pending write is known to have passed RWF_APPEND.
func hasAppendFlag(tid uint32) bool {
	flags, _ := readWriteFlags(tid)
	return flags&unix.RWF_APPEND != 0
}

// mayHaveNoAppendFlag reports whether a thread with a pending write may have passed RWF_NOAPPEND.
func mayHaveNoAppendFlag(tid uint32) bool {
	flags, known := readWriteFlags(tid)
	return !known || flags&unix.RWF_NOAPPEND != 0
}

// readWriteFlags returns the RWF_ flags of the synchronous write in which a thread waits.
func readWriteFlags(tid uint32) (flags uint64, known bool) {
	call := readSyscall(tid) // number, descriptor, address, count, two for the offset, flags, ...
	if len(call) < 7 {
		return 0, false
	}
	switch number, _ := strconv.Atoi(call[0]); number {
	case unix.SYS_WRITE, unix.SYS_PWRITE64, unix.SYS_WRITEV, unix.SYS_PWRITEV:
		return 0, true
	case unix.SYS_PWRITEV2:
		flags, err := strconv.ParseUint(call[6], 0, 64)
		return flags, err == nil
	}
	return 0, false
}

// maxCallBytes is where Linux cuts off a read or write.
var maxCallBytes = 1<<31 - pageSize

// readWriteLength returns the byte count of the synchronous write in which a thread waits, or 0 if it
// is unknown.
func readWriteLength(tid uint32) int64 {
	call := readSyscall(tid) // number, descriptor, address, count, ...
	if len(call) < 4 {
		return 0
	}
	number, _ := strconv.Atoi(call[0])
	address, _ := strconv.ParseUint(call[2], 0, 64)
	count, _ := strconv.ParseInt(call[3], 0, 64)
	switch number {
	case unix.SYS_WRITE, unix.SYS_PWRITE64:
		return min(count, maxCallBytes)
	case unix.SYS_WRITEV, unix.SYS_PWRITEV, unix.SYS_PWRITEV2:
		return sumVector(tid, uintptr(address), count)
	}
	return 0
}

// sumVector adds up the lengths of count iovecs in a thread's memory. It returns 0 on error.
func sumVector(tid uint32, address uintptr, count int64) (total int64) {
	const maxBuffers = 1024 // IOV_MAX
	if count <= 0 || count > maxBuffers {
		return 0
	}
	vector := make([]unix.RemoteIovec, count)
	size := len(vector) * unix.SizeofIovec
	local := []unix.Iovec{{Base: (*byte)(unsafe.Pointer(&vector[0]))}}
	local[0].SetLen(size)
	remote := []unix.RemoteIovec{{Base: address, Len: size}}
	if n, err := unix.ProcessVMReadv(int(tid), local, remote, 0); err != nil || n != size {
		return 0
	}
	for _, buffer := range vector {
		total += min(max(int64(buffer.Len), 0), maxCallBytes)
	}
	return min(total, maxCallBytes)
}

// mayBeRollback reports whether the truncation of an open file by a thread may be the kernel's
// reaction to a failed asynchronous write. failed says that the mount has failed a write to that file;
// the kernel can also fail one without a request.
func mayBeRollback(tid uint32, failed bool) bool {
	if failed && strings.HasPrefix(readProc(tid, "comm"), "iou-") { // io_uring workers also serve ftruncate
		return true
	}
	call := readSyscall(tid)
	if call == nil {
		return failed
	}
	return call[0] == strconv.Itoa(unix.SYS_IO_SUBMIT) || failed && call[0] == strconv.Itoa(unix.SYS_IO_URING_ENTER)
}

// stallTimeout is the time allowed for a thread to get through a few kernel instructions.
const stallTimeout = 2 * time.Second

// schedState is what the scheduler knows about a thread.
type schedState struct {
	runnable  bool
	waitsIn   string // the kernel function in which it sleeps, or "0"
	userTicks int    // CPU time in user mode
}

// readSchedState returns the zero value if the thread is not visible in /proc.
func readSchedState(tid uint32) (s schedState) {
	stat := readProc(tid, "stat")
	fields := strings.Fields(stat[strings.LastIndexByte(stat, ')')+1:]) // from the third on
	if len(fields) < 12 || fields[0] == "Z" {
		return schedState{}
	}
	s.userTicks, _ = strconv.Atoi(fields[11])
	if s.runnable = fields[0] == "R"; !s.runnable {
		// wchan is 0 if the thread is on a run queue, or if the mount may not trace it.
		s.waitsIn = readProc(tid, "wchan")
		s.runnable = s.waitsIn == "0" && fields[0] == "D" && hasWaitChannels() && readProc(tid, "syscall") != ""
	}
	return s
}

// hasWaitChannels reports whether wchan works. It is always 0 on many kernels before 5.16, where a thread that waits
// for the mount would otherwise pass for runnable, and be waited for in turn. Some of our own threads are
// always asleep.
var hasWaitChannels = sync.OnceValue(func() bool {
	names, _ := filepath.Glob("/proc/self/task/*/wchan") // the pattern is valid
	return slices.ContainsFunc(names, func(name string) bool {
		text, _ := os.ReadFile(name)
		return len(text) > 1
	})
})

func (s schedState) waitsForPage() bool {
	return strings.Contains(s.waitsIn, "folio") || strings.Contains(s.waitsIn, "page")
}

func (s schedState) mayAwaitResponse() bool {
	return s.waitsIn == "0" || strings.Contains(s.waitsIn, "request") || strings.Contains(s.waitsIn, "fuse_chan")
}

// awaitThread waits until a thread sleeps on anything but a page or has run in user mode, or until
// returned reports that it has made another request. In the first case, and if it gives up on a page,
// it returns the thread's state.
func awaitThread(ctx context.Context, tid uint32, returned func() bool) (schedState, error) {
	const minDelay, maxDelay = 50 * time.Microsecond, 5 * time.Millisecond
	first := readSchedState(tid)
	start, state := time.Now(), first
	for delay := minDelay; state.runnable || state.waitsForPage(); delay = min(2*delay, maxDelay) {
		switch waited := time.Since(start); {
		case state.userTicks > first.userTicks+1 || returned(): // a single tick can be due to rounding
			return schedState{}, nil
		case ctx.Err() != nil:
			return state, ctx.Err()
		case waited > evictTimeout:
			return state, errGrowthStalled
		case waited > stallTimeout && !state.runnable:
			return state, nil // the page may be another file's, whose outage must not fail this one
		}
		time.Sleep(delay)
		state = readSchedState(tid)
	}
	return state, nil
}
