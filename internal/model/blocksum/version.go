package blocksum

import "strings"

// MaxStubBytes limits the sums in the version of a stub, and suffices for 320 GiB of data. A command that redirects a
// stub has it twice, and must fit a message of 1 MiB together with the rest of its batch.
const MaxStubBytes = 321 << 10

// separator occurs in no version that a storage system reports.
const separator = "\x00"

// JoinVersion adds sums to the version of a stub, unless they are unknown or exceed [MaxStubBytes].
func JoinVersion(version string, s Sums) string {
	if s == "" || len(s) > MaxStubBytes {
		return version
	}
	return version + separator + string(s)
}

// SplitVersion is the inverse of [JoinVersion].
func SplitVersion(joined string) (version string, _ Sums) {
	version, sums, _ := strings.Cut(joined, separator)
	return version, Sums(sums)
}

// NarrowVersion keeps only the checksum of the block that holds byte offset off, for a request to read that block.
func NarrowVersion(joined string, off int64) string {
	version, s := SplitVersion(joined)
	if s == "" {
		return joined
	}
	return JoinVersion(version, Blocks{off / BlockBytes: s.Find(off)}.Encode(s.Size()))
}
