package process

import (
	"fmt"
	"os"
	"syscall"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"
)

// ReadStat returns the zero value if the process does not exist.
func ReadStat(pid int) (stat procfs.ProcStat) {
	if p, err := procfs.NewProc(pid); err == nil {
		stat, _ = p.Stat()
	}
	return stat
}

// CreateMemoryFile returns a file without a name, which needs no disk space. The caller closes it.
func CreateMemoryFile() (*os.File, error) {
	fd, err := unix.MemfdCreate("benchfs", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, os.NewSyscallError("memfd_create", err)
	}
	return os.NewFile(uintptr(fd), "memory"), nil
}

// CheckOpenFileLimit refuses a limit that would otherwise show only during stage-out.
func CheckOpenFileLimit(needed int) error {
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil || limit.Max >= uint64(needed) {
		return os.NewSyscallError("getrlimit", err)
	}
	return fmt.Errorf("a job may need %d open files, but 'ulimit -Hn' is %d; ask an administrator to raise nofile in "+
		"/etc/security/limits.conf or in the scheduler", needed, limit.Max)
}
