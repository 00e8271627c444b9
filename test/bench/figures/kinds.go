package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/benchfs/benchfs/internal/bench"
)

// kinds holds the functions that turn a result file into Markdown. link refers to that file.
var kinds = map[string]func(result, link string) (string, error){
	"peers": formatPeers, "peers-mean": formatPeersMean,
	"programs": formatPrograms, "programs-mean": formatProgramsMean,
	"scale": formatScale,
}

// peerRow is a row of peerbench's table of medians.
type peerRow struct {
	cells  map[string]string // by column
	ratios [2]float64        // to the best peer, with one and three replicas
}

// speed returns 0 if the system has no result.
func (w peerRow) speed(system string) float64 {
	median, _, _ := strings.Cut(w.cells[system], " ")
	value, err := strconv.ParseFloat(strings.ReplaceAll(median, ",", ""), 64)
	if err == nil && w.cells["unit"] == "s" {
		return 1 / value
	}
	return value
}

// parsePeers fails rather than omit a row that has no ratio.
func parsePeers(result string) (rows []peerRow, err error) {
	if !strings.Contains(result, "\nNew seeds: ") {
		return nil, errors.New("only figures from new seeds may be published")
	}
	_, table, found := strings.Cut(result, "Medians ± half the range")
	if !found {
		return nil, errors.New("no table of medians")
	}
	table, _, _ = strings.Cut(table, "\n\n")
	lines := strings.Split(table, "\n")[1:] // after the rest of the title
	gap := regexp.MustCompile("  +")
	columns := strings.Fields(lines[0])
	for _, line := range lines[1:] {
		w := peerRow{cells: map[string]string{}}
		for i, cell := range gap.Split(line, len(columns)) {
			w.cells[columns[i]] = cell
		}
		name := w.cells["row"]
		if strings.HasPrefix(name, "probe.") {
			continue
		}
		for i, replicas := range []string{"-1", "-3"} {
			ours := w.speed("benchfs" + replicas)
			best := max(w.speed("moosefs"+replicas), w.speed("juicefs"+replicas))
			if ours == 0 || best == 0 {
				return nil, fmt.Errorf("nothing to compare in %q", line)
			}
			w.ratios[i] = ours / best
		}
		rows = append(rows, w)
	}
	return rows, nil
}

func formatPeers(result, _ string) (string, error) {
	rows, err := parsePeers(result)
	text := "| Geometric mean over the seeds | Unit | 1 replica | Ratio | 3 replicas | Ratio |\n" +
		"|---|---|--:|--:|--:|--:|\n"
	for _, w := range rows {
		text += fmt.Sprintf("| `%s` | %s | %s | %.2f | %s | %.2f |\n",
			w.cells["row"], w.cells["unit"], w.cells["benchfs-1"], w.ratios[0], w.cells["benchfs-3"], w.ratios[1])
	}
	return text, err
}

func formatPeersMean(result, link string) (string, error) {
	rows, err := parsePeers(result)
	if err != nil {
		return "", err
	}
	var one, three []float64
	for _, w := range rows {
		one = append(one, w.ratios[0])
		three = append(three, w.ratios[1])
	}
	peers := "MooseFS"
	if _, ran := rows[0].cells["juicefs-1"]; ran {
		peers = "the better of MooseFS and JuiceFS"
	}
	return fmt.Sprintf(`A mount was **%.2f** times as fast as %s with one replica,
and **%.2f** times as fast as MooseFS with three. These are geometric means of %d workloads, whose ratios range
from %.2f to %.2f (%s).
`, bench.GeometricMean(one), peers, bench.GeometricMean(three), len(rows),
		slices.Min(slices.Concat(one, three)), slices.Max(slices.Concat(one, three)), link), nil
}

// formatPrograms copies peerbench's table of real programs, and the summary below it.
func formatPrograms(result, link string) (string, error) {
	_, table, found := strings.Cut(result, "\nReal programs: seconds")
	if !found || !strings.Contains(result, "\nNew seeds: ") {
		return "", errors.New("no table of real programs from new seeds")
	}
	table, _, _ = strings.Cut(table, "\n\n")
	lines := strings.Split(table, "\n")[1:] // after the rest of the title
	last := len(lines) - 1

	gap := regexp.MustCompile("  +")
	var text strings.Builder
	for i, line := range lines[:last] {
		cells := gap.Split(strings.TrimSpace(line), -1)
		fmt.Fprintf(&text, "| %s |\n", strings.Join(cells, " | "))
		if i == 0 {
			fmt.Fprintf(&text, "|---|%s\n", strings.Repeat("--:|", len(cells)-1))
		}
	}
	return fmt.Sprintf("%s\n%s (%s).\n", &text, lines[last], link), nil
}

var programsSummary = regexp.MustCompile(`Speed against moosefs-1: geometric mean (\S+), lowest (\S+), over (\d+) of`)

// formatProgramsMean puts the summary of [formatPrograms] into words.
func formatProgramsMean(result, link string) (string, error) {
	table, err := formatPrograms(result, link)
	if err != nil {
		return "", err
	}
	summary := programsSummary.FindStringSubmatch(table)
	if summary == nil {
		return "", errors.New("the real programs were not compared with MooseFS")
	}

	return fmt.Sprintf(`With programs such as tar, Git, pip and SQLite, a mount was **%s** times as fast as MooseFS.
That is the geometric mean of %s workloads with one replica, and the lowest ratio was %s
(%s).
`, summary[1], summary[3], summary[2], link), nil
}

func formatScale(result, link string) (string, error) {
	var r struct {
		CPUs int
		Rows []map[string]any
	}
	if err := json.Unmarshal([]byte(result), &r); err != nil {
		return "", err
	}
	text := "| Nodes |"
	for _, w := range r.Rows {
		text += fmt.Sprintf(" %v %s |", w["nodes"], map[any]string{false: "real", true: "simulated"}[w["simulated"]])
	}
	text += "\n|---|" + strings.Repeat("--:|", len(r.Rows))
	for _, cost := range []struct{ title, key, format string }{
		{"Targets", "targets", "%.0f"},
		{"Ready after (s)", "ready_seconds", "%.1f"},
		{"Raft term once formed", "raft_term", "%.0f"},
		{"Leader traffic per create (B)", "leader_bytes_per_create", "%.0f"},
		{"Leader CPU per create (µs)", "leader_cpu_us_per_create", "%.0f"},
		{"Idle leader CPU (% of a core)", "leader_idle_cpu_percent", "%.1f"},
		{"Idle leader traffic (KiB/s)", "leader_idle_kib_per_second", "%.0f"},
		{"Leader RSS (MiB)", "leader_rss_mib", "%.0f"},
		{"Idle storage-only node CPU (% of a core)", "storage_idle_cpu_percent", "%.1f"},
		{"Idle storage-only node RSS (MiB)", "storage_rss_mib", "%.0f"},
	} {
		text += "\n| " + cost.title + " |"
		for _, w := range r.Rows {
			if value, ok := w[cost.key]; ok {
				text += " " + fmt.Sprintf(cost.format, value)
			}
			text += " |"
		}
	}
	return fmt.Sprintf("%s\n\nOne run on %d CPUs (%s).\n", text, r.CPUs, link), nil
}
