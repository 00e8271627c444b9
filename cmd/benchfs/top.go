package main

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

	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

type top struct {
	*app
	every time.Duration
	once  bool

	view    int
	by      int // column that rows are sorted by, counted from the right
	upwards bool
	node    string // alone, if there is one
}

func topCommand(a *app) *cobra.Command {
	v := &top{app: a}
	cmd := &cobra.Command{
		Use:     "top [TABLE]",
		Aliases: []string{"stats"},
		Short:   "Watch who and what costs the time",
		Long: `top shows what the cluster does at the moment, the dearest first: nodes, peers (whom nodes wait for), clients, users, jobs,
directories, caches, methods or disks. 'benchfs stats' is 'benchfs top --once'.

Keys: 1 to 9 or Tab choose the table, s the column to sort by, r turns the order round, n shows one node after the other alone, q ends.`,
		Example: `  benchfs top
  benchfs top directories
  benchfs top peers --once
  benchfs top users --once --json | jq '.[0].name'`,
		Args:      cobra.MatchAll(cobra.MaximumNArgs(1), cobra.OnlyValidArgs),
		ValidArgs: viewNames(),
		RunE: func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 {
				v.view = slices.Index(viewNames(), args[0])
			}
			if v.every < 100*time.Millisecond {
				return usagef("--every must be at least 100ms")
			}
			v.once = v.once || cmd.CalledAs() == "stats"
			return v.run(cmd.Context())
		},
	}
	f := cmd.Flags()
	f.DurationVar(&v.every, "every", 2*time.Second, "time between two looks")
	f.BoolVar(&v.once, "once", false, "look for that time, print one table and end; so it is when the output is no terminal")
	a.jsonFlag(cmd)
	return cmd
}

func (v *top) run(ctx context.Context) error {
	before, err := v.look(ctx)
	if err != nil {
		return err
	}
	if v.once || v.json || !isTerminal(v.out) {
		select {
		case <-time.After(v.every):
		case <-ctx.Done():
			return ctx.Err()
		}
		now, err := v.look(ctx)
		if err != nil {
			return err
		}
		rows := v.rows(before, now)
		if v.json {
			return printJSON(v.out, rows)
		}
		return v.table(rows).print(v.out)
	}
	return v.watch(ctx, before)
}

// watch draws the table anew every time, and whenever a key is pressed.
func (v *top) watch(ctx context.Context, before []reading) error {
	if f, ok := v.in.(*os.File); ok && term.IsTerminal(int(f.Fd())) {
		was, err := term.MakeRaw(int(f.Fd()))
		if err != nil {
			return err
		}
		defer func() { _ = term.Restore(int(f.Fd()), was) }()
	}
	fmt.Fprint(v.out, "\x1b[?1049h\x1b[?25l") // a screen of its own, without a cursor
	defer fmt.Fprint(v.out, "\x1b[?25h\x1b[?1049l")
	keys := make(chan byte)
	go func() { // it ends with the process
		defer close(keys)
		in := bufio.NewReader(v.in)
		for {
			k, err := in.ReadByte()
			if err != nil {
				return
			}
			keys <- k
		}
	}()
	now := before
	for next := time.Now(); ; {
		if !time.Now().Before(next) {
			later, err := v.look(ctx)
			if err != nil {
				return err
			}
			before, now, next = now, later, time.Now().Add(v.every)
		}
		v.draw(v.rows(before, now))
		select {
		case <-time.After(time.Until(next)):
		case k, ok := <-keys:
			if !ok || k == 'q' || k == 3 || k == 4 { // Ctrl-C and Ctrl-D are keys here
				return nil
			}
			v.press(k, now)
		case <-ctx.Done():
			return nil
		}
	}
}

func (v *top) press(k byte, now []reading) {
	switch {
	case k >= '1' && int(k-'1') < len(views):
		v.view = int(k - '1')
	case k == '\t':
		v.view = (v.view + 1) % len(views)
	case k == 's':
		v.by = (v.by + 1) % len(columns)
	case k == 'r':
		v.upwards = !v.upwards
	case k == 'n':
		i := slices.IndexFunc(now, func(s reading) bool { return s.HostName == v.node }) + 1
		if v.node = ""; i < len(now) {
			v.node = now[i].HostName
		}
	}
}

func (v *top) draw(rows []row) {
	width, height := 80, 24
	if f, ok := v.out.(*os.File); ok {
		if w, h, err := term.GetSize(int(f.Fd())); err == nil {
			width, height = w, h
		}
	}
	var b strings.Builder
	for i, name := range viewNames() {
		if i == v.view {
			name = "\x1b[7m" + name + "\x1b[0m"
		}
		fmt.Fprintf(&b, "%d%s ", i+1, name)
	}
	fmt.Fprintf(&b, "\x1b[K\r\n%s  sorted by %s\x1b[K\r\n\x1b[K\r\n", cmp.Or(v.node, "all nodes"), columns[len(columns)-1-v.by])
	var text strings.Builder
	_ = v.table(rows).print(&text) // which never fails
	for i, line := range strings.Split(strings.TrimRight(text.String(), "\n"), "\n") {
		if i >= height-4 {
			break
		}
		runes := []rune(line)
		b.WriteString(string(runes[:min(len(runes), width)]) + "\x1b[K\r\n")
	}
	fmt.Fprint(v.out, "\x1b[H"+b.String()+"\x1b[J")
}

// reading is what a node said of itself at one time.
type reading struct {
	zones.Status
	metrics map[string]*dto.MetricFamily // nil unless the table needs them
	err     error                        // why it has said nothing
}

// look asks all nodes. It fails when none answers.
func (v *top) look(ctx context.Context) ([]reading, error) {
	s, err := v.status(ctx)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, answerTime)
	defer cancel()
	all := make([]reading, len(s.Nodes))
	var asked sync.WaitGroup
	for i, n := range s.Nodes {
		r := &all[i]
		if r.HostName, r.err = n.ID, errors.New("the node is down"); n.State != "up" {
			continue
		}
		asked.Go(func() {
			if r.err = askJSON(ctx, n, "/status/json", &r.Status); r.err == nil && views[v.view].from == fromMetrics {
				r.metrics, r.err = metricsOf(ctx, n.HTTPAddr)
			}
		})
	}
	asked.Wait()
	for _, r := range all {
		if r.err == nil {
			return all, nil
		}
		err = errors.Join(err, fmt.Errorf("%s: %w", r.HostName, r.err))
	}
	return nil, err
}
