//go:build ucx

package main

import (
	"os"
	"path/filepath"
	"regexp"
	"testing"

	"golang.org/x/sys/unix"
)

func TestSandbox(t *testing.T) {
	if err := applySandbox(nil); err != nil {
		t.Fatal(err)
	}
	for family, want := range map[int]error{unix.AF_UNIX: unix.ENOSYS, unix.AF_NETLINK: nil} {
		if _, err := unix.Socket(family, unix.SOCK_DGRAM, 0); err != want {
			t.Errorf("socket(%d) = %v, want %v", family, err, want)
		}
	}
	for i, err := range []error{
		unix.Chmod("none", 0), unix.Chown("none", 0, 0), unix.Truncate("none", 0), unix.Utimes("none", nil),
		unix.Setxattr("none", "user.a", nil, 0),
	} {
		if err != unix.ENOSYS {
			t.Errorf("call %d = %v, want ENOSYS", i, err)
		}
	}
	threads, _ := filepath.Glob("/proc/self/task/*/status")
	for _, name := range append(threads, "/proc/self/status") {
		if status, _ := os.ReadFile(name); !regexp.MustCompile(`CapPrm:\s0+(4000)?\n`).Match(status) {
			t.Errorf("want at most CAP_IPC_LOCK:\n%s", status)
		}
	}
}
