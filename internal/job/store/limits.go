package store

import (
	"strings"
	"time"
)

// Limits is the set of things that a destination cannot keep, although it can keep files and directories.
type Limits uint

// The limits.
const (
	NoModes Limits = 1 << iota
	NoMtimes
	NoExactMtimes // it rounds them
	NoEarlyMtimes // it has none below zero, and may take zero for the present
	NoSymlinkMtimes
	NoHardLinks // or it does not show which names belong to one file
	NoSymlinks
	NoFIFOs // or sockets
)

var limitNames = []string{
	"all permission bits", "modification times", "nanoseconds in times", "times up to the start of 1970",
	"the times of symbolic links", "hard links", "symbolic links", "FIFOs and sockets",
}

// Has reports whether l includes any of the others.
func (l Limits) Has(others Limits) bool { return l&others != 0 }

// String returns a sentence for the user, or "" if there are no limits.
func (l Limits) String() string {
	if l == 0 {
		return ""
	}

	var names []string
	for i, name := range limitNames {
		if l.Has(1 << i) {
			names = append(names, name)
		}
	}
	text := "this storage does not keep: " + strings.Join(names, ", ")

	// A drain spares the files that have a link which it does not know. Storage such as sshfs hides those links, and
	// the drain cannot even tell afterwards that it has changed a backup.
	if l.Has(NoHardLinks) {
		text += "; appends and new attributes may also reach a backup made of hard links, so back up with 'cp -a'"
	}
	return text
}

// DescribeForDrain is like [Limits.String], but also warns of what matters only where a job resumes.
func (l Limits) DescribeForDrain() string {
	text := l.String()

	// The check for a stale cache needs a hard link. It is skipped if there are none, and sshfs passes it by chance
	// while another program writes. So the user must not take a passed check for proof.
	if l.Has(NoHardLinks) {
		text += "; the check can miss a cache of attributes here, with which a job could resume from outdated files, " +
			"so mount it without one (sshfs: -o dir_cache=no)"
	}
	return text
}

// CheckMtime is the time that [Store.Check] sets. It has an odd second and all nine digits, so that any rounding
// changes it.
var CheckMtime = time.Unix(1_000_000_001, 123_456_789)
