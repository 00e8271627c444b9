package heap

import (
	"fmt"
	"os"
	"strings"

	"golang.org/x/sys/unix"
)

// UnmapProgram takes the program's code and constants out of the resident set. Package initialization
// touches nearly all of them, most for the only time. They stay in the page cache, from which a minor
// fault maps those that are used again. Batch systems charge a job for its resident set. This saves no CPU time,
// but 13 MiB per daemon.
func UnmapProgram() {
	smaps, _ := os.ReadFile("/proc/self/smaps") // best effort, like the rest
	program, err := os.Executable()
	var start, end uintptr
	var clean bool
	for line := range strings.Lines(string(smaps)) {
		var mode string
		var lo, hi uintptr
		if n, _ := fmt.Sscanf(line, "%x-%x %s", &lo, &hi, &mode); n == 3 {
			start = lo
			end = hi
			clean = err == nil && strings.HasSuffix(line, " "+program+"\n") && !strings.Contains(mode, "w")
		}

		// Private copies, such as relocations and breakpoints, would be lost, whether they are resident or swapped
		// out. smaps lists "Swap" after "Anonymous", so the decision falls at that line.
		if size, ok := strings.CutPrefix(line, "Anonymous:"); ok && strings.TrimSpace(size) != "0 kB" {
			clean = false
		}
		if size, ok := strings.CutPrefix(line, "Swap:"); ok && clean && strings.TrimSpace(size) == "0 kB" {
			_, _, _ = unix.Syscall(unix.SYS_MADVISE, start, end-start, unix.MADV_DONTNEED)
		}
	}
}
