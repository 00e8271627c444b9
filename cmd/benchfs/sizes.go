package main

import (
	"fmt"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/benchfs/benchfs/internal/bytesize"
)

const units = "KMGTPE"

// human writes a number of bytes as coreutils' -h does: at most one decimal, rounded up.
func human(n int64) string {
	if n < 1024 {
		return strconv.FormatInt(n, 10)
	}
	for shift := 10; ; shift += 10 {
		unit := uint64(1) << shift
		whole, rest := uint64(n)/unit, uint64(n)%unit
		tenths := whole*10 + (rest*10+unit-1)/unit
		switch letter := units[shift/10-1]; {
		case tenths < 100:
			return fmt.Sprintf("%d.%d%c", tenths/10, tenths%10, letter)
		case whole < 1023 || whole == 1023 && rest == 0 || shift == 60:
			return fmt.Sprintf("%d%c", (tenths+9)/10, letter)
		}
	}
}

// Units in which the user can have sizes, named as the flags are.
const (
	inBytes  = "bytes"
	readable = "human-readable"
	inMiB    = "mebibytes"
	inKiB    = "kibibytes" // as coreutils without a flag
)

// unitFlags gives cmd the flags of coreutils for sizes: -h takes the place of the short form of --help.
func unitFlags(cmd *cobra.Command, unit *string) {
	cmd.Flags().Bool("help", false, "help for "+cmd.Name())
	lastOf(cmd, unit, readable, "h", "print sizes as 1.5K, 234M, 2G")
	lastOf(cmd, unit, inKiB, "k", "print sizes in KiB, the default")
	lastOf(cmd, unit, inMiB, "m", "print sizes in MiB")
}

// size writes a number of bytes in a unit, rounded up.
func size(n int64, unit string) string {
	switch unit {
	case readable:
		return human(n)
	case inBytes:
		return strconv.FormatInt(n, 10)
	case inMiB:
		return strconv.FormatInt((n+1<<20-1)>>20, 10)
	}
	return strconv.FormatInt((n+1<<10-1)>>10, 10)
}

// parseSize parses a size argument and reports invalid input as a usage error.
func parseSize(s string) (int64, error) {
	n, err := bytesize.Parse(s)
	if err != nil {
		return 0, usageError{err}
	}
	return n, nil
}
