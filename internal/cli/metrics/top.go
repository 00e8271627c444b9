package metrics

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	dto "github.com/prometheus/client_model/go"
	"github.com/spf13/cobra"
	"golang.org/x/term"

	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/internal/cli/app"
	"github.com/benchfs/benchfs/internal/stats/zones"
)

// minTopInterval is the least time between samples. Each sample queries every node, and rates over a shorter time are
// mostly noise.
const minTopInterval = 100 * time.Millisecond

type topCmd struct {
	*app.App
	interval time.Duration
	once     bool
	sleep    func(context.Context, time.Duration) bool

	view       int
	sortColumn int // counted from the right
	ascending  bool
	node       string       // if set, show only this node
	health     admin.Health // at the latest sample
}

// TopCommand returns 'benchfs top'. If it prints a single table, it calls sleep between its two samples. sleep returns
// false if the context has ended.
func TopCommand(a *app.App, sleep func(context.Context, time.Duration) bool) *cobra.Command {
	v := &topCmd{App: a, sleep: sleep}
	cmd := &cobra.Command{
		Use:     "top [TABLE]",
		Aliases: []string{"stats"},
		Short:   "Show live request rates, throughput and latency",
		Long: `Show the cluster's health and its live activity, sorted by total request time.
TABLE is one of nodes (the default), peers (node-to-node requests), clients,
users, jobs, directories, caches, methods or disks.
'benchfs stats' is short for 'benchfs top --once'.

IN/S is bytes written and OUT/S is bytes read. MEAN is the mean latency. TIME/S
is the time spent in requests per second: 2s means that two requests were in
progress on average.

Keys:
  1-9, Tab  select a table
  s         change the sort column
  r         reverse the sort order
  n         cycle through individual nodes
  q         quit`,
		Example: `  benchfs top
  benchfs top directories
  benchfs top peers --once
  benchfs top users --once --json | jq '.[0].name'`,
		Args:      cobra.MatchAll(cobra.MaximumNArgs(1), cobra.OnlyValidArgs),
		ValidArgs: viewNames(),
		RunE: func(cmd *cobra.Command, args []string) error {
			// cobra has checked the argument against the same names, so it is found.
			if len(args) > 0 {
				v.view = slices.Index(viewNames(), args[0])
			}
			if v.interval < minTopInterval {
				return app.Usagef("--every must be at least %v", minTopInterval)
			}
			v.once = v.once || cmd.CalledAs() == "stats"
			return v.run(cmd.Context())
		},
	}
	f := cmd.Flags()
	f.DurationVar(&v.interval, "every", 2*time.Second, "sampling interval")
	f.BoolVar(&v.once, "once", false, "print one sample and exit (implied if output is not a terminal)")
	a.AddJSONFlag(cmd)
	return cmd
}

func (v *topCmd) run(ctx context.Context) error {
	// The nodes have only cumulative counters, so even a single table needs two samples.
	before, err := v.sampleNodes(ctx)
	if err != nil {
		return err
	}
	if v.once || v.JSON || !app.IsTerminal(v.Out) {
		if !v.sleep(ctx, v.interval) {
			return ctx.Err()
		}
		now, err := v.sampleNodes(ctx)
		if err != nil {
			return err
		}
		rows := v.computeRows(before, now)
		if v.JSON {
			return app.PrintJSON(v.Out, rows)
		}
		v.Printf("Health: %s\n\n", v.health.Summary)
		return v.formatTable(rows).Print(v.Out)
	}
	return v.runInteractive(ctx, before)
}

// runInteractive redraws the table after every sample and key press.
func (v *topCmd) runInteractive(ctx context.Context, before []nodeSnapshot) error {
	// Raw mode delivers keys without Enter. Every return must restore the terminal, or the user's shell would be
	// unusable.
	if f, ok := v.In.(*os.File); ok && term.IsTerminal(int(f.Fd())) {
		oldState, err := term.MakeRaw(int(f.Fd()))
		if err != nil {
			return err
		}
		defer func() { _ = term.Restore(int(f.Fd()), oldState) }()
	}
	fmt.Fprint(v.Out, "\x1b[?1049h\x1b[?25l") // switch to the alternate screen and hide the cursor
	defer fmt.Fprint(v.Out, "\x1b[?25h\x1b[?1049l")

	// A read from the terminal cannot be canceled, so it has its own goroutine, which runs until the process exits.
	keys := make(chan byte)
	go func() {
		defer close(keys)
		in := bufio.NewReader(v.In)
		for {
			k, err := in.ReadByte()
			if err != nil {
				return
			}
			keys <- k
		}
	}()

	// A key redraws from the samples that we have. It neither takes a new one nor moves the next, so typing does
	// not distort the rates.
	now := before

	// The first sample is due at once, so that the screen does not stay blank for an interval.
	for next := time.Now(); ; {
		if !time.Now().Before(next) {
			later, err := v.sampleNodes(ctx)
			if err != nil {
				return err
			}
			before = now
			now = later
			next = time.Now().Add(v.interval)
		}
		v.drawScreen(v.computeRows(before, now))
		select {
		case <-time.After(time.Until(next)):
		case k, ok := <-keys:
			if !ok || k == 'q' || k == 3 || k == 4 { // raw mode delivers Ctrl-C and Ctrl-D as bytes
				return nil
			}
			v.handleKey(k, now)
		// This display has no end of its own, so a signal is a normal way to leave it, and no error.
		case <-ctx.Done():
			return nil
		}
	}
}

func (v *topCmd) handleKey(k byte, now []nodeSnapshot) {
	switch {
	case k >= '1' && int(k-'1') < len(views):
		v.view = int(k - '1')
	case k == '\t':
		v.view = (v.view + 1) % len(views)
	case k == 's':
		v.sortColumn = (v.sortColumn + 1) % len(columns)
	case k == 'r':
		v.ascending = !v.ascending
	case k == 'n':
		i := slices.IndexFunc(now, func(s nodeSnapshot) bool { return s.HostName == v.node }) + 1
		v.node = ""
		if i < len(now) {
			v.node = now[i].HostName
		}
	}
}

// healthStyles highlights the health line: bold for a warning, and also reversed for an error.
var healthStyles = map[string]string{"warn": "\x1b[1m", "error": "\x1b[1;7m"}

func (v *topCmd) drawScreen(rows []topRow) {
	width, height := v.TerminalSize()
	clip := func(line string) string {
		runes := []rune(line)
		return string(runes[:min(len(runes), width)])
	}
	var b strings.Builder
	fmt.Fprintf(&b, "\x1b[K%s%s\x1b[0m\r\n", healthStyles[v.health.Level], clip(v.health.Summary))
	for i, name := range viewNames() {
		if i == v.view {
			name = "\x1b[7m" + name + "\x1b[0m"
		}
		fmt.Fprintf(&b, "%d%s ", i+1, name)
	}
	fmt.Fprintf(&b, "\x1b[K\r\n%s  sorted by %s\x1b[K\r\n\x1b[K\r\n",
		cmp.Or(v.node, "all nodes"), columns[len(columns)-1-v.sortColumn])
	lines := strings.Split(strings.TrimRight(v.formatTable(rows).String(), "\n"), "\n")
	for _, line := range lines[:min(len(lines), max(height-5, 0))] {
		b.WriteString(clip(line) + "\x1b[K\r\n")
	}
	fmt.Fprint(v.Out, "\x1b[H"+b.String()+"\x1b[J")
}

// nodeSnapshot holds a node's counters at one point in time.
type nodeSnapshot struct {
	zones.Status
	metrics map[string]*dto.MetricFamily // nil unless the table needs them
	err     error                        // set if the node could not be sampled
}

// sampleNodes samples all nodes concurrently. It fails only if none responds.
func (v *topCmd) sampleNodes(ctx context.Context) ([]nodeSnapshot, error) {
	s, err := v.Status(ctx)
	if err != nil {
		return nil, err
	}
	v.health = s.Health

	// The nodes share one deadline, so that hung ones delay the screen only once. Each goroutine writes only its
	// own element.
	ctx, cancel := context.WithTimeout(ctx, statusTimeout)
	defer cancel()
	all := make([]nodeSnapshot, len(s.Nodes))
	var wg sync.WaitGroup
	for i, n := range s.Nodes {
		r := &all[i]
		r.HostName = n.ID
		r.err = errors.New("node is down")
		if n.State != "up" {
			continue
		}
		wg.Go(func() {
			r.err = getJSON(ctx, v.App, n, "/status/json", &r.Status)

			// A full scrape is much larger, and is made only for the tables that need it.
			if r.err == nil && views[v.view].from == fromMetrics {
				r.metrics, r.err = scrapeMetrics(ctx, v.App, n.HTTPAddr)
			}
		})
	}
	wg.Wait()

	// The display is most useful during an outage, so the nodes that have failed just keep their error.
	for _, r := range all {
		if r.err == nil {
			return all, nil
		}
		err = errors.Join(err, fmt.Errorf("%s: %w", r.HostName, r.err))
	}
	return nil, err
}
