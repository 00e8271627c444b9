package heap

import (
	"fmt"
	"os"
	"runtime"
	"strings"
	"testing"
	"unsafe"
)

// The advice is useless if the runtime maps the range again, or allocates elsewhere.
func TestNewObjectsGetHugePages(t *testing.T) {
	if _, err := os.Stat("/sys/kernel/mm/transparent_hugepage"); err != nil {
		t.Skip("the kernel has no transparent huge pages")
	}
	runtime.GC() // as at the start of a process
	UseHugePages()
	garbage = make([]byte, hugeBytes)
	defer func() { garbage = nil }()
	smaps, err := os.ReadFile("/proc/self/smaps")
	address, inside := uintptr(unsafe.Pointer(&garbage[hugeBytes/2])), false
	for line := range strings.Lines(string(smaps)) {
		var lo, hi uintptr
		if n, _ := fmt.Sscanf(line, "%x-%x ", &lo, &hi); n == 2 {
			inside = lo <= address && address < hi
		} else if inside && strings.HasPrefix(line, "VmFlags:") && strings.Contains(line, " hg") {
			return
		}
	}
	t.Errorf("the mapping of %#x lacks the flag hg: %v\n%s", address, err, smaps)
}
