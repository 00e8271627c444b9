package launch

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/job/hardware"
	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/localcluster"
)

// choices is what a job tells the user about its drives and its network.
type choices struct {
	summary string // for the first line
	notes   []string
	inRAM   bool // some drive is
}

// surveyHosts sets g.choices. With mayMove, it gives the daemons, which must not have started, their addresses on the
// fastest network. The agents keep theirs, so pings, liveness ports and takeovers do not depend on the choice.
func (g *group) surveyHosts(ctx context.Context, mayMove bool, timeout time.Duration) error {
	noArgument := func(int) control.None { return control.None{} }
	surveys, err := queryAll(ctx, g.nodes, control.MethodSurvey, timeout, noArgument)
	if err != nil {
		return err
	}
	if err := checkConnectionLimits(g.nodes, surveys); err != nil {
		return err
	}
	g.choices.notes = append(mergeNotes(g.nodes, surveys), describeKept(surveys)...)
	g.choices.inRAM = slices.ContainsFunc(surveys, func(s control.Survey) bool { return s.InRAM })

	// The coordinator may reach its own host over loopback, which says nothing about the network between the hosts.
	var network hardware.Network
	var links [][]hardware.Link
	for _, s := range surveys {
		links = append(links, s.Links)
		if s.Current.Name != "" {
			network = append(network, s.Current)
		}
	}
	if network == nil {
		g.choices.summary = describeDrives(surveys) + ", loopback"
		return nil
	}

	if mayMove && len(g.nodes) > 1 {
		faster, err := g.chooseNetwork(ctx, hardware.RankNetworks(links, network), timeout)
		if err != nil {
			return err
		}
		if faster != nil {
			network = faster
			g.moveDaemons(faster)
		}
	}
	g.choices.summary = describeDrives(surveys) + ", " + network.String()
	return nil
}

// connectionsPerHost is what a mount needs at least to a node whose data it uses: one for requests and one for data.
const connectionsPerHost = 2

// checkConnectionLimits refuses a job whose hosts cannot all connect to each node. Such a job would start, and stall
// once its programs read or write on all hosts.
func checkConnectionLimits(nodes []*node, surveys []control.Survey) error {
	needed := connectionsPerHost * len(nodes)
	for i, s := range surveys {
		if s.MaxClients > 0 && s.MaxClients < needed {
			return fmt.Errorf("%s admits %d connections of clients, but %d hosts need %d. Use fewer hosts, or ask an "+
				"administrator to raise 'ulimit -Hn' on the nodes; if network.max_connections is set, raise that",
				nodes[i].Node, s.MaxClients, len(nodes), needed)
		}
	}
	return nil
}

// moveDaemons changes only what is advertised. The ports are reserved on all addresses, and a job's certificates name
// no host.
func (g *group) moveDaemons(network hardware.Network) {
	for i, n := range g.nodes {
		n.update(func() {
			n.RPC = replaceHost(n.RPC, network[i]).String()
			n.state.Hello.RPC = n.RPC
		})
	}
}

func replaceHost(addr string, l hardware.Link) netip.AddrPort {
	_, port, _ := localcluster.SplitPort(addr) // an agent has formatted it
	return netip.AddrPortFrom(l.Prefix.Addr(), uint16(port))
}

// chooseNetwork returns the first of ranked that works, or nil. All are tested at once, since a host may have eight
// that each fail only by a timeout.
func (g *group) chooseNetwork(
	ctx context.Context, ranked []hardware.Network, timeout time.Duration,
) (hardware.Network, error) {
	if len(ranked) == 0 {
		return nil, nil
	}
	listRoutes := func(to int) (routes []control.Route) {
		n := g.nodes[to]
		for _, network := range ranked {
			l := network[to]
			routes = append(routes, control.Route{
				Node: n.Node, Addr: replaceHost(n.Control, l), RPC: replaceHost(n.RPC, l), Mbps: network.Mbps(),
			})
		}
		return routes
	}

	// This process is a client of the daemons, and may run on a login node outside the network. Any speed will do for
	// it. It tries two nodes, since it may itself be on one of them.
	ownRoutes := slices.Concat(listRoutes(0), listRoutes(len(g.nodes)-1))
	for i := range ownRoutes {
		ownRoutes[i].Mbps = 0
	}
	var own []string
	var testing sync.WaitGroup
	testing.Go(func() { own = control.TestRoutes(ctx, g.credentials, ownRoutes) })

	// Each node tries the next. However a network is split into islands, this ring crosses between them.
	toNext := func(i int) []control.Route { return listRoutes((i + 1) % len(g.nodes)) }
	failures, err := queryAll(ctx, g.nodes, control.MethodReach, timeout, toNext)
	testing.Wait()
	if err != nil {
		return nil, err
	}

	for k, network := range ranked {
		from := "the launching host"
		failure := cmp.Or(own[k], own[len(ranked)+k])
		if i := slices.IndexFunc(failures, func(f []string) bool { return f[k] != "" }); i >= 0 {
			from = g.nodes[i].Node
			failure = failures[i][k]
		}
		if failure == "" {
			return network, nil
		}
		if k == 0 {
			g.choices.notes = append(g.choices.notes, fmt.Sprintf("not using %s: %s %s", network, from, failure))
		}
	}
	return nil, nil
}

// queryAll sends each node the request for its index, as a step of the start, and returns the responses in order.
func queryAll[In, Out any](
	ctx context.Context, nodes []*node, m control.Method[In, Out], patience time.Duration, request func(int) In,
) ([]Out, error) {
	replies := make([]Out, len(nodes))
	err := startAll(ctx, nodes, func(ctx context.Context, n *node) (err error) {
		ctx, cancel := context.WithTimeout(ctx, patience+requestTimeout)
		defer cancel()
		i := slices.Index(nodes, n)
		replies[i], err = awaitCall(ctx, n, m, patience, request(i))
		return err
	})
	return replies, err
}

func describeDrives(surveys []control.Survey) string {
	total := 0
	for _, s := range surveys {
		total += s.Drives
	}
	if slices.ContainsFunc(surveys, func(s control.Survey) bool { return s.Drives != surveys[0].Drives }) {
		return fmt.Sprint(total, " drives in all")
	}
	return english.Plural(surveys[0].Drives, "drive", "") + " per node"
}

const maxNames = 3 // keeps a note to about a line

// mergeNotes returns each distinct note once, and says where it applies unless that is everywhere.
func mergeNotes(nodes []*node, surveys []control.Survey) (notes []string) {
	places := map[string][]string{}
	for i, s := range surveys {
		for _, note := range s.Notes {
			if places[note] == nil {
				notes = append(notes, note)
			}
			places[note] = append(places[note], nodes[i].Node)
		}
	}
	for i, note := range notes {
		switch names := slices.Compact(places[note]); {
		case len(names) == len(nodes):
		case len(names) > maxNames:
			notes[i] += fmt.Sprintf(" (on %s and %d more)", strings.Join(names[:maxNames], ", "), len(names)-maxNames)
		default:
			notes[i] += fmt.Sprintf(" (on %s)", strings.Join(names, ", "))
		}
	}
	return notes
}

// describeKept returns one note for all nodes, with the largest jobs first, or none.
func describeKept(surveys []control.Survey) []string {
	// Nodes on one host find the same directories. Those of different hosts differ in the node's name.
	seen := map[string]bool{}
	sizes := map[string]int64{}
	qualifiers := map[string]string{}
	for _, s := range surveys {
		for _, k := range s.Kept {
			if seen[k.Path] {
				continue
			}
			seen[k.Path] = true
			job := filepath.Dir(k.Path)
			sizes[job] += k.Bytes
			if k.IsPartial {
				qualifiers[job] = "at least "
			}
		}
	}
	if len(sizes) == 0 {
		return nil
	}

	jobs := slices.SortedFunc(maps.Keys(sizes), func(a, b string) int {
		return cmp.Or(cmp.Compare(sizes[b], sizes[a]), cmp.Compare(a, b))
	})
	for i, job := range jobs {
		jobs[i] = fmt.Sprintf("%s (%s%s)", process.QuoteWords(job), qualifiers[job], bytesize.Format(sizes[job]))
	}
	list := strings.Join(jobs[:min(len(jobs), maxNames)], ", ")
	if len(jobs) > maxNames {
		list += fmt.Sprintf(" and %d more", len(jobs)-maxNames)
	}
	return []string{"earlier jobs have left data in " + list + "; on their nodes, save it with " +
		"'benchfs run --salvage DIR --stage-out DEST:/PATH', or delete DIR from each scratch directory"}
}
