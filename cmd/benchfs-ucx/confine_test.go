//go:build ucx

package main

import (
	"testing"

	"golang.org/x/sys/unix"
)

func TestDenyUnixSockets(t *testing.T) {
	if err := denyUnixSockets(); err != nil {
		t.Fatal(err)
	}
	for family, want := range map[int]error{unix.AF_UNIX: unix.EPERM, unix.AF_NETLINK: nil} {
		if _, err := unix.Socket(family, unix.SOCK_DGRAM, 0); err != want {
			t.Errorf("socket(%d) = %v, want %v", family, err, want)
		}
	}
}
