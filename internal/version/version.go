// Package version tells which build of BenchFS a program is.
package version

import "runtime/debug"

// String returns what the Go tool noted while it built the program: a release, or the commit.
func String() string {
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return "unknown"
	}
	return info.Main.Version
}
