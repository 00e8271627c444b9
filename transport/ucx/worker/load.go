//go:build ucx

// Package worker is the inside of benchfs-ucx: it serves the requests of package helper with libucp. Its state is
// that of the process, and is freed by exiting.
package worker

// #cgo LDFLAGS: -ldl -rdynamic
// #include "ucp.h"
import "C"

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

// defaults are UCX's settings unless the environment has others.
var defaults = map[string]string{
	// One region is registered for good, so UCX need not patch the memory allocator or look for GPUs.
	"MEM_MMAP_HOOK_MODE": "none", "MEM_MALLOC_HOOKS": "n", "MEM_MALLOC_RELOC": "n", "RCACHE_ENABLE": "n",
	"MEMTYPE_CACHE": "n", "MODULES": "ib,mlx5,efa", "VFS_ENABLE": "n", "ZCOPY_THRESH": "0",
	// Messages only set up endpoints. The default queues would lock hundreds of MiB.
	"IB_RX_QUEUE_LEN": "128", "IB_RX_BUFS_GROW": "144", "IB_TX_BUFS_GROW": "64",
	"UD_TIMEOUT":           "15s", // gives up on a peer before the parent gives up on this process
	"WARN_UNUSED_ENV_VARS": "n",   // each version knows only some of these
}

// Load loads the site's UCX.
func Load() error {
	// UCX reads some of its settings while it is being loaded, so they are passed in the environment beforehand.
	for name, value := range defaults {
		os.Setenv("UCX_"+name, cmp.Or(os.Getenv("UCX_"+name), value))
	}

	// The job's own values of the following settings are meant for MPI, so they are overridden. In particular, if
	// UCX_TLS included "tcp", anyone who can reach the host could connect to this process.
	os.Setenv("UCX_TLS", cmp.Or(os.Getenv("UCX_BENCHFS_TLS"), "rc"))

	// UCX must leave signals to the Go runtime. A crash must also end the process, so that the parent restarts it,
	// instead of freezing it for a debugger.
	os.Setenv("UCX_HANDLE_ERRORS", "none")
	os.Setenv("UCX_ERROR_SIGNALS", "")
	os.Setenv("UCX_DEBUG_SIGNO", "0")

	// onLog needs the warnings about port changes. At a more verbose level, the first message would no longer be
	// the cause of a failure. onLog takes all messages, so there is no use for a file.
	os.Setenv("UCX_LOG_LEVEL", "warn")
	os.Unsetenv("UCX_LOG_FILE")

	const advice = "install UCX 1.13 or later, or add its directory to LD_LIBRARY_PATH"
	var major, minor C.uint
	if text := C.load_ucx(&major, &minor); text != nil {
		return fmt.Errorf("%s; %s", C.GoString(text), advice)
	} else if major == 1 && minor < 13 {
		return fmt.Errorf("UCX 1.%d is too old; %s", minor, advice)
	} else if major == 1 && minor == 13 {
		// UCX 1.13 fails an assertion if an endpoint is closed during its setup, even if UCX's own timeout closes
		// it. So that timeout is disabled, and the parent's limit on each request takes its place.
		os.Setenv("UCX_UD_TIMEOUT", "10000000s")
	}
	return nil
}

// ListDirs returns the directories of the loaded libraries, and those in which they look for settings.
func ListDirs() (dirs []string) {
	// If this fails, the list is empty, and a sandbox admits only the system's libraries.
	maps, _ := os.ReadFile("/proc/self/maps")
	for line := range strings.Lines(string(maps)) {
		if i := strings.IndexByte(line, '/'); i >= 0 && strings.Contains(filepath.Base(line), ".so") {
			dir := filepath.Dir(line[i:])
			dirs = append(dirs, dir, filepath.Join(dir, "../etc/ucx"), filepath.Join(dir, "../etc/libibverbs.d"))
		}
	}
	slices.Sort(dirs)
	return slices.Compact(dirs)
}
