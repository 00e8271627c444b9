package ioprofile

import (
	"fmt"
	"os"
	"syscall"
	"time"
)

// cpuMeter reads this process's CPU time. Unlike pressure stall information, which RHEL 8 lacks by default, the
// scheduler's statistics are about our own threads, so they also reflect an affinity mask.
type cpuMeter struct {
	running time.Duration
	queued  map[string]time.Duration // by thread; a sum would decrease when one exits
}

// read returns the time since its last call. What the kernel does not report counts as 0.
func (m *cpuMeter) read() (cpu CPUTime) {
	var usage syscall.Rusage
	if syscall.Getrusage(syscall.RUSAGE_SELF, &usage) == nil {
		cpu.Running = time.Duration(usage.Utime.Nano()+usage.Stime.Nano()) - m.running
		m.running += cpu.Running
	}

	const dir = "/proc/self/task/"
	threads, _ := os.ReadDir(dir)
	before := m.queued
	m.queued = map[string]time.Duration{}
	for _, thread := range threads {
		var running, queued time.Duration
		text, _ := os.ReadFile(dir + thread.Name() + "/schedstat")
		if _, err := fmt.Sscan(string(text), &running, &queued); err == nil {
			m.queued[thread.Name()] = queued
			cpu.Queued += max(queued-before[thread.Name()], 0)
		}
	}
	return cpu
}
