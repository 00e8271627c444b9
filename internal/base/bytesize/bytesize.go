// Package bytesize parses and formats byte counts.
package bytesize

import (
	"fmt"
	"regexp"
	"strconv"

	"github.com/dustin/go-humanize"
)

// syntax is stricter than go-humanize, which rounds fractions down and reads "1,5G" as 15G.
// The group captures a single-letter suffix.
var syntax = regexp.MustCompile(`^[0-9]+(?i:B|[KMGTPE]i?B|([KMGTPE]))?$`)

// Parse converts a non-negative integer with an optional, case-insensitive unit to bytes. Units
// follow GNU coreutils: 64K and 64KiB are 65536, and 64KB is 64000. Parse returns an error if s is
// malformed or overflows an int64.
func Parse(s string) (int64, error) {
	match := syntax.FindStringSubmatch(s)
	if match == nil {
		return 0, fmt.Errorf("invalid size %q (examples: 4096, 64K, 2GiB)", s)
	}
	text := s
	if match[1] != "" {
		text += "iB" // go-humanize treats single-letter suffixes as decimal
	}
	n, err := humanize.ParseBigBytes(text) // ParseBytes is inexact above 2^53
	if err != nil || !n.IsInt64() {
		return 0, fmt.Errorf("size %q is out of range", s)
	}
	return n.Int64(), nil
}

// Format returns n for use in a sentence, such as "1.5 KiB". A negative n counts as 0.
func Format(n int64) string { return humanize.IBytes(uint64(max(n, 0))) }

// FormatShort returns n like coreutils -h, such as "1.5K": rounded up, with at most one decimal.
func FormatShort(n int64) string {
	if n < 1024 {
		return strconv.FormatInt(n, 10)
	}
	for shift := 10; ; shift += 10 {
		unit := uint64(1) << shift
		whole := uint64(n) / unit
		rest := uint64(n) % unit
		tenths := whole*10 + (rest*10+unit-1)/unit
		letter := "KMGTPE"[shift/10-1]
		switch {
		case tenths < 100:
			return fmt.Sprintf("%d.%d%c", tenths/10, tenths%10, letter)
		case whole < 1023 || whole == 1023 && rest == 0 || shift == 60:
			return fmt.Sprintf("%d%c", (tenths+9)/10, letter)
		}
	}
}
