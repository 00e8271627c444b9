package bench

import (
	"cmp"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
)

// formatNumber formats f with zero to two decimals, depending on its magnitude.
func formatNumber(f float64) string {
	switch {
	case f >= 100:
		return strconv.FormatFloat(f, 'f', 0, 64)
	case f >= 10:
		return strconv.FormatFloat(f, 'f', 1, 64)
	}
	return strconv.FormatFloat(f, 'f', 2, 64)
}

// WriteLimits prints limits as a table.
func WriteLimits(w io.Writer, limits []Limit) error {
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	for _, l := range limits {
		fmt.Fprintf(t, "%s\t%s %s\t%s\n", l.Name, formatNumber(l.Value), formatUnit(l.Unit), l.By)
	}
	return t.Flush()
}

// WriteText prints the report in human-readable form.
func (r *Report) WriteText(w io.Writer) error {
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	fmt.Fprintf(t, "%s, %s\n\n", r.Name, r.Time.Format("2006-01-02 15:04:05 MST"))
	fmt.Fprintln(t, "phase\tclass\tmedian\trange\tshare of limit\tp50\tp99\tp99.9")
	for _, f := range r.Results {
		fmt.Fprintf(t, "%s\t%s\t%s %s\t%s\t%s\t%s\n", f.Name, cmp.Or(r.Target.Class, "-"),
			formatNumber(f.Value), formatUnit(f.Unit), f.rangeText(), f.limitText(), f.Latency.text())
	}
	fmt.Fprintln(t)
	for _, s := range r.Facts() {
		fmt.Fprintf(t, "%s\t%s\n", s.Name, s.Value)
	}
	return t.Flush()
}

// rangeText formats the minimum and maximum of the repetitions.
func (r Result) rangeText() string {
	if len(r.Samples) < 2 {
		return "-"
	}
	return formatNumber(slices.Min(r.Samples)) + " to " + formatNumber(slices.Max(r.Samples))
}

func (r Result) limitText() string {
	if r.Share == nil {
		return "-"
	}
	return fmt.Sprintf("%.0f%% of %s %s", *r.Share*100, formatNumber(*r.Limit), r.LimitBy)
}

func (l *Latency) text() string {
	if l == nil {
		return "-\t-\t-"
	}
	return fmt.Sprintf("%s\t%s\t%s", formatMicros(l.P50), formatMicros(l.P99), formatMicros(l.P999))
}

func formatMicros(us float64) string {
	switch {
	case us >= 1e6:
		return formatNumber(us/1e6) + " s"
	case us >= 1e3:
		return formatNumber(us/1e3) + " ms"
	}
	return formatNumber(us) + " µs"
}

// Facts returns the settings and environment details needed to interpret the results.
func (r *Report) Facts() []Setting {
	t := r.Target
	m := r.Machine

	// The settings are copied, so that appending cannot write into the report's own slice.
	facts := append([]Setting{}, r.Settings...)

	// What does not apply to this target, such as the transport of a local directory, is left out.
	add := func(name, value string) {
		if value != "" {
			facts = append(facts, Setting{name, value})
		}
	}
	add("target", strings.Join(strings.Fields(t.Kind+" "+t.Dir+" "+t.Cluster), " "))
	if t.Replicas > 0 {
		add("replicas", strconv.Itoa(int(t.Replicas)))
		add("chunk size", strconv.Itoa(int(t.ChunkBytes)))
	}
	add("transport", t.Transport)

	// Short-circuit reads bypass the network, so the figures cannot be judged without knowing of them.
	if n := t.countLocalNodes(); n > 0 {
		add("short-circuit reads", fmt.Sprintf("%d of %d nodes, for clients on this host", n, len(t.Nodes)))
	}
	if r.Lookups != nil {
		add("lookups", r.Lookups.String())
	}
	if r.SeveralHosts {
		add("limits", "none apply to a run on several hosts; run 'benchfs bench limits' on each host")
	}
	add("nodes", t.Health)
	add("durability", t.Durability)
	add("cold reads", t.Cold)
	add("version", m.Version)
	add("server version", t.joinDistinct(func(n TargetNode) string { return n.Version }))
	add("machine", fmt.Sprintf("%s, Linux %s, %d CPUs, load %.1f before the run", m.Host, m.Kernel, m.CPUs, m.Load))
	return facts
}
