package scheduler

import (
	"runtime"
	"syscall"
	"testing"
	"time"
	"unsafe"
)

// An idle process must not keep waking up.
func TestHoldEndsWithBurst(t *testing.T) {
	Tune(1)
	for range 2 {
		for i := 0; armed.Load(); i++ {
			RecordEvent()
			if i > 100*burstEvents {
				t.Fatal("a burst holds no P")
			}
		}
		for deadline := time.Now().Add(time.Minute); !armed.Load(); time.Sleep(holdInterval) {
			if time.Now().After(deadline) {
				t.Fatal("the P is held after the burst")
			}
		}
	}
}

// The runtime changes GOMAXPROCS when the CPU limit changes. A P may be held only while there are enough.
func TestHoldFollowsProcs(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	Tune(4)
	if n := runtime.GOMAXPROCS(0); n != 1 {
		t.Fatalf("Tune changed GOMAXPROCS from 1 to %d", n)
	}
	for range 100 * burstEvents {
		RecordEvent()
		if !armed.Load() || HasSpareProcs() {
			t.Fatal("the only P counts as spare")
		}
	}
	for _, procs := range []int{4, 1} {
		runtime.GOMAXPROCS(procs)
		wantHeld := procs == 4
		deadline := time.Now().Add(time.Minute)
		for armed.Load() == wantHeld || HasSpareProcs() != wantHeld {
			RecordEvent()
			if time.Now().After(deadline) {
				t.Fatalf("with %d Ps, one is held: %v", procs, !wantHeld)
			}
		}
	}
}

// The garbage collector must be able to stop the world during the call, and must not move or free its buffer.
func TestBlockingSyscall(t *testing.T) {
	var pipe [2]int
	if err := syscall.Pipe(pipe[:]); err != nil {
		t.Fatal(err)
	}
	defer syscall.Close(pipe[0])
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	go func() {
		defer syscall.Close(pipe[1])
		runtime.GC()
		_, _ = Write(pipe[1], []byte("x"))
	}()
	var b byte
	n, err := BlockingSyscall(syscall.SYS_READ, uintptr(pipe[0]), uintptr(unsafe.Pointer(&b)), 1, 0)
	if b != 'x' {
		t.Errorf("read %d bytes, %q, %v", n, b, err)
	}
	if _, err := BlockingSyscall(syscall.SYS_FDATASYNC, uintptr(pipe[0]), 0, 0, 0); err != syscall.EINVAL {
		t.Errorf("fdatasync of a pipe: %v, want EINVAL", err)
	}
}
