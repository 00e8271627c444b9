// Package version identifies the build of BenchFS.
package version

import "runtime/debug"

// String returns the module version embedded by the Go toolchain: a release or a pseudo-version.
func String() string {
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return "unknown"
	}
	return info.Main.Version
}
