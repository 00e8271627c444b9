// Package mounttable lists the mounts that this process sees, without a request to their file systems.
package mounttable

import (
	"os"
	"strings"
)

// Entry is one mount.
type Entry struct {
	Source, Dir, Type string
	Options           string // separated by commas, and still escaped
}

// IsBenchFS misses a mount with the option nosubtype.
func (e Entry) IsBenchFS() bool { return strings.HasSuffix(e.Type, "benchfs") }

var unescape = strings.NewReplacer(`\040`, " ", `\011`, "\t", `\012`, "\n", `\043`, "#", `\134`, `\`).Replace

// Read returns the mounts, oldest first.
func Read() (all []Entry, _ error) {
	table, err := os.ReadFile("/proc/self/mounts")
	for line := range strings.Lines(string(table)) {
		if f := strings.Split(line, " "); len(f) > 3 {
			all = append(all, Entry{unescape(f[0]), unescape(f[1]), f[2], f[3]})
		}
	}
	return all, err
}
