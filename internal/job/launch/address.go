package launch

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"strings"

	"github.com/benchfs/benchfs/internal/job/launch/control"
)

// isThisHost reports whether ssh may reach a host over loopback, so that it does not learn its address that way.
func isThisHost(name string) bool {
	own, _ := os.Hostname()
	own, _, _ = strings.Cut(own, ".")
	short, _, _ := strings.Cut(name, ".")
	return short == "localhost" || short == own || net.ParseIP(name).IsLoopback()
}

// launchAgents calls launch for all nodes, with the plan of each. In a host list, the launching host comes last, and
// takes its address from its route to another node.
func launchAgents(
	ctx context.Context, nodes []*node, p control.Plan, launch func(context.Context, *node, control.Plan) error,
) error {
	var others, own []*node
	for _, n := range nodes {
		if p.SSH && isThisHost(n.Node) {
			own = append(own, n)
		} else {
			others = append(others, n)
		}
	}

	// The other hosts learn their address from their name or from ssh. This host may have neither, and needs one of
	// their results to look up a route, so it cannot start together with them.
	start := func(ctx context.Context, n *node) error { return launch(ctx, n, p) }

	// Local and Slurm nodes are all in others, and are done here. checkAddresses looks for mistakes in a list that
	// the user has written, which they do not have.
	if err := startAll(ctx, others, start); err != nil || !p.SSH {
		return err
	}
	if len(others) > 0 {
		p.Neighbor, _, _ = net.SplitHostPort(others[0].RPC)
	}
	if err := startAll(ctx, own, start); err != nil {
		return err
	}

	return checkAddresses(nodes)
}

// checkAddresses refuses a host that is listed under two names, and one that the others cannot reach.
func checkAddresses(nodes []*node) error {
	names := map[netip.Addr]string{}
	onLoopback := ""
	for _, n := range nodes {
		addr, _ := netip.ParseAddrPort(n.RPC) // invalid for a name
		switch ip := addr.Addr(); {
		case ip.IsLoopback() || strings.HasPrefix(n.RPC, "localhost"):
			onLoopback = n.Node
		case names[ip] != "":
			return fmt.Errorf("%s and %s are the same host (%s); list it once in --hosts", names[ip], n.Node, ip)
		case ip.IsValid():
			names[ip] = n.Node
		}
	}
	if onLoopback != "" && len(names) > 0 {
		return fmt.Errorf("%s has a loopback address, which the others cannot reach; %s",
			onLoopback, control.AddressRemedy)
	}
	return nil
}
