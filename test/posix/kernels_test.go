package posix

import (
	"fmt"
	"os"
	"slices"
	"testing"

	"golang.org/x/sys/unix"
)

// listImitations returns the failpoints of a mount that imitate the kernels which 'make test-kernels' cannot boot.
// A guest leaves those to the host, where they take seconds instead of minutes.
func listImitations() map[string]string {
	all := map[string]string{"this kernel": ""}
	if os.Getenv("BENCHFS_TEST_GUEST") == "" {
		all["flags of Linux 4.18"] = "mount.init.old-flags=error(EAGAIN)"
		all["16 pages a request"] = "mount.init.large-pages=error(EAGAIN)"
	}
	return all
}

// oldestKernels lists the cases that need a feature of FUSE, with the upstream version that has added it.
var oldestKernels = map[string][]int{
	"O_TMPFILE":                {6, 1},
	"birth time":               {6, 6},
	"splice without a getattr": {6, 5},
	// Older kernels refuse RWF_NOAPPEND themselves.
	"a failed asynchronous write keeps other data": {6, 9},
	// These need shared mappings of uncached descriptors; see "Older kernels" in docs/semantics.md.
	"mmap of an O_APPEND fd": {6, 6},
	"a write with cache=kernel does not hide another mount's data": {6, 6},
}

// needKernel skips a case if this kernel is too old for it.
func needKernel(t *testing.T, name string) {
	t.Helper()
	var host unix.Utsname
	var major, minor int
	if err := unix.Uname(&host); err != nil {
		t.Fatal(err)
	}
	if _, err := fmt.Sscanf(unix.ByteSliceToString(host.Release[:]), "%d.%d", &major, &minor); err != nil {
		t.Fatal(err)
	}
	if oldest := oldestKernels[name]; slices.Compare([]int{major, minor}, oldest) < 0 {
		t.Skipf("not applicable: needs Linux %d.%d", oldest[0], oldest[1])
	}
}
