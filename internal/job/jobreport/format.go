package jobreport

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/dustin/go-humanize"

	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/mount/ioprofile"
)

// String formats s with two or three significant digits and a unit.
func (s Seconds) String() string {
	switch whole := int64(s + 0.5); {
	case s <= 0:
		return "0 s"
	case s < 1e-3:
		return formatNumber(float64(s)*1e6) + " µs"
	case s < 1:
		return formatNumber(float64(s)*1e3) + " ms"
	case whole < 120:
		return formatNumber(float64(s)) + " s"
	case whole < 3600:
		return strings.TrimSuffix(fmt.Sprintf("%d min %d s", whole/60, whole%60), " 0 s")
	default:
		return strings.TrimSuffix(fmt.Sprintf("%d h %d min", whole/3600, whole/60%60), " 0 min")
	}
}

// formatNumber prints one decimal below 10, and none above.
func formatNumber(v float64) string {
	if v < 10 {
		return strings.TrimSuffix(strconv.FormatFloat(v, 'f', 1, 64), ".0")
	}
	return formatCount(int64(v + 0.5))
}

func formatCount(n int64) string { return humanize.Comma(n) }

func formatByteRate(v float64) string  { return bytesize.Format(int64(v+0.5)) + "/s" }
func formatCountRate(v float64) string { return formatNumber(v) + "/s" }

func formatPercent(share float64) string {
	if share > 0 && share < 0.01 {
		return "<1%"
	}
	return fmt.Sprintf("%.0f%%", 100*share)
}

func formatPlural(n int64, noun string) string {
	if n != 1 {
		noun += "s"
	}
	return formatCount(n) + " " + noun
}

// formatList joins names, and abbreviates a long list.
func formatList(names []string) string {
	const shown = 4
	if len(names) > shown {
		return fmt.Sprintf("%s and %d more", strings.Join(names[:shown], ", "), len(names)-shown)
	}
	return strings.Join(names, ", ")
}

var plainWord = regexp.MustCompile(`^[\w@%+=:,./-]+$`)

// formatCommand joins arguments as one would type them in a shell.
func formatCommand(args []string) string {
	words := make([]string, len(args))
	for i, arg := range args {
		words[i] = ioprofile.Printable(arg)
		if words[i] == arg && !plainWord.MatchString(arg) {
			words[i] = "'" + strings.ReplaceAll(arg, "'", `'\''`) + "'"
		}
	}
	return strings.Join(words, " ")
}
