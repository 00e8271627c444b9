// Package version identifies the build of BenchFS.
package version

import (
	"runtime/debug"
	"sync"
)

// release is set at link time by packaging/build.
var release string

// readBuildInfo saves parsing the list of modules for each Hello, which took a twelfth of a busy member's CPU time.
var readBuildInfo = sync.OnceValues(debug.ReadBuildInfo)

// String returns the version given to "make dist", or else the module version embedded by the Go
// toolchain: a release or a pseudo-version.
func String() string {
	if release != "" {
		return release
	}
	info, ok := readBuildInfo()
	if !ok {
		return "unknown"
	}
	return info.Main.Version
}
