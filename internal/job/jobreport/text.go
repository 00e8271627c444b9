package jobreport

import (
	"fmt"
	"io"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/base/htmlpage"
)

const textWidth = 80 // columns

// minListedShare keeps the causes that would be rounded to nothing out of the summary.
const minListedShare = 0.01

// WriteText writes a summary of a few lines, plus a few for each finding.
func (r *Report) WriteText(w io.Writer) error {
	// The text is written in one call, so that it has one error to check, and is not interleaved with the rest of a
	// job's log.
	var b strings.Builder
	fmt.Fprintf(&b, "I/O report: %s on %s\n", r.Duration, formatPlural(int64(len(r.Nodes)), "node"))
	row := func(label, format string, args ...any) {
		fmt.Fprintf(&b, "  %-10s %s\n", label, fmt.Sprintf(format, args...))
	}

	// A mount never sees the reads that the kernel serves from its cache, so the figure can be below what the job
	// has read.
	row("read", "%s, peak %s (without page cache hits)",
		bytesize.Format(r.ReadBytes), formatByteRate(slices.Max(r.Timeline.Read)))
	row("written", "%s, peak %s", bytesize.Format(r.WriteBytes), formatByteRate(slices.Max(r.Timeline.Write)))
	row("metadata", "%s, peak %s",
		formatPlural(r.Metadata, "request"), formatCountRate(slices.Max(r.Timeline.Metadata)))

	// Build has sorted nodes and files with the worst first, and there is always a node. A parallel job runs at the
	// pace of its slowest one, so the summary names only that, and leaves the tables to the HTML page.
	n := r.Nodes[0]
	row("waiting", "up to %s (%s of the job), on %s", n.Waiting, htmlpage.FormatPercent(n.Share), n.Name)
	for _, c := range n.Causes {
		if c.Share >= minListedShare || c.cause == unexplained {
			row("", "%4s  %s, %s", htmlpage.FormatPercent(c.Share), c.Title, c.Time)
		}
	}
	if len(r.Files) > 0 {
		f := r.Files[0]
		row("busiest", "%s (%s, %s)",
			f.Path, formatPlural(f.Requests, "request"), bytesize.Format(f.ReadBytes+f.WriteBytes))
	}
	for _, a := range r.Attached {
		use := "no data read"
		if a.ServedBytes > 0 {
			use = "hit rate " + htmlpage.FormatPercent(a.HitRate)
		}
		row("attached", "%s: %s, %s fetched", a.Dir, use, bytesize.Format(a.FetchedBytes))
	}
	if d := r.Drain; d != nil {
		row("drained", "%s during the command and %s after it, largest round %s",
			bytesize.Format(d.CopiedBytes), bytesize.Format(d.CopiedAfterBytes), bytesize.Format(d.PeakBacklogBytes))
		row("", "%s held back writes for %s, at most %s at a time",
			formatPlural(d.Rounds, "round"), d.Paused, d.MaxPause)
		if d.ReleasedBytes > 0 || d.SpaceWait > 0 {
			row("", "%s released (only at the destination, and fetched if read)", bytesize.Format(d.ReleasedBytes))
			row("", "writes waited %s for space, on any node", d.SpaceWait)
		}
		if d.SafeAge != nil {
			row("", "the saved snapshot was %s old at the end", d.SafeAge)
		}
	}
	if n.Straggler != "" {
		writeWrapped(&b, "  straggler  ", n.Name+" "+n.Straggler)
	}

	if r.Warning != "" {
		writeWrapped(&b, "Warning: ", r.Warning)
	}
	if len(r.Findings) == 0 && r.hasGaps {
		b.WriteString("Inconclusive: little waiting was recorded, but the record has gaps.\n")
	} else if len(r.Findings) == 0 {
		fmt.Fprintf(&b, "No problems found: no node waited for %s of the job.\n", htmlpage.FormatPercent(smallShare))
	}
	for i, f := range r.Findings {
		fmt.Fprintf(&b, "%d. %s: %s (%s of the job), on %s\n",
			i+1, f.Title, f.Cost, htmlpage.FormatPercent(f.Share), f.Node)

		// Paths are not wrapped like the prose, so that they can be copied.
		for _, where := range f.Where {
			fmt.Fprintf(&b, "   %s\n", where)
		}
		writeWrapped(&b, "   ", f.Evidence)
		writeWrapped(&b, "   Advice: ", f.Advice)
	}
	if len(r.Findings) > 0 {
		b.WriteString("Not counted as waiting: the time that requests spend in the kernel, and the CPU\n" +
			"time that BenchFS uses in the background. Both matter most for small requests.\n")
	}
	for _, note := range r.Notes {
		writeWrapped(&b, "Note: ", note)
	}
	_, err := io.WriteString(w, b.String())
	return err
}

// writeWrapped writes a paragraph whose lines are indented to the end of prefix.
func writeWrapped(b *strings.Builder, prefix, text string) {
	b.WriteString(prefix)
	column := len(prefix)
	for i, word := range strings.Fields(text) {
		width := utf8.RuneCountInString(word)
		switch {
		case i == 0:
		case column+1+width > textWidth:
			b.WriteString("\n" + strings.Repeat(" ", len(prefix)))
			column = len(prefix)
		default:
			b.WriteByte(' ')
			column++
		}
		b.WriteString(word)
		column += width
	}
	b.WriteByte('\n')
}
