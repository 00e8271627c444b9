package agent

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/job/launch/control"
)

// lookupTimeout bounds one name lookup. Choosing an address takes up to three lookups, and on a node without a
// working name server they must all fail well within the start's timeout.
const lookupTimeout = 3 * time.Second

// hostNetwork is what a node knows about its addresses.
type hostNetwork struct {
	hostname string
	login    netip.Addr                   // the address at which ssh has reached this node, if it has
	lookup   func(name string) netip.Addr // invalid if the name is unknown
	source   func(to netip.Addr) netip.Addr
}

// chooseHost returns the name or IP address at which other nodes reach this one, and the address to
// listen on. A name needs the wildcard, because many hosts resolve their own to a loopback address.
func chooseHost(p control.Plan) (host, bind string, err error) {
	if p.Interface != "" {
		host, err = control.FindInterfaceIP(p.Interface)
		return host, host, err
	}
	if p.Host != "" {
		return p.Host, "0.0.0.0", nil
	}
	if p.Loopback {
		return "127.0.0.1", "127.0.0.1", nil
	}
	n := hostNetwork{lookup: lookupHost, source: control.FindSourceAddr}
	n.hostname, _ = os.Hostname() // only a fallback

	// The variable holds the client's address and port, and then the server's.
	if ssh := strings.Fields(os.Getenv("SSH_CONNECTION")); len(ssh) == 4 {
		n.login, _ = netip.ParseAddr(ssh[2])
	}
	host, err = n.choose(p)
	return host, "0.0.0.0", err
}

// choose returns the host part of the address that this node advertises. The user's name for the node may be
// useless to the others: it can be localhost, an alias of ssh, or a name that /etc/hosts maps to 127.0.1.1 here.
func (n hostNetwork) choose(p control.Plan) (string, error) {
	named := n.lookup(p.Node)

	// First look for an address that is known not to be loopback, in the order of how directly the user has chosen
	// it.
	switch {
	// All nodes of a Slurm cluster resolve each other's names. n.login must not be used there: srun has copied
	// SSH_CONNECTION from the user's shell, so it is the address of the login node.
	case !p.SSH:
	// A service uses the name, because it saves the result in its configuration, and the host may have another IP
	// address at the next start.
	case named.IsGlobalUnicast() && p.Mode == control.ModeService:
		return p.Node, nil
	// A job uses the address, which also works on nodes that do not know the name.
	case named.IsGlobalUnicast():
		return named.String(), nil
	// The name is unknown or loopback here, but the launching host has evidently reached this address.
	case n.login.IsGlobalUnicast():
		return n.login.String(), nil
	// This is the launching host, which was not reached over the network. The kernel knows which of its addresses
	// faces the other nodes.
	case p.Neighbor != "":
		if own := n.source(n.lookup(p.Neighbor)); own.IsGlobalUnicast() {
			return own.String(), nil
		}
	}

	// Otherwise take whatever resolves. Loopback is fine if all nodes are on this host, and a name that is loopback
	// here may resolve properly elsewhere. checkAddresses and checkReachable catch a wrong guess.
	switch {
	case named.IsValid():
		return p.Node, nil
	case p.SSH && n.login.IsValid():
		return n.login.String(), nil
	case n.lookup(n.hostname).IsValid():
		return n.hostname, nil
	}
	return "", fmt.Errorf("this node cannot resolve %s or its host name; %s", p.Node, control.AddressRemedy)
}

// lookupHost prefers an address that other hosts can reach, and then IPv4.
func lookupHost(name string) (best netip.Addr) {
	ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
	defer cancel()
	addrs, _ := net.DefaultResolver.LookupNetIP(ctx, "ip", name)
	for _, a := range addrs {
		a = a.Unmap()
		isBetter := !best.IsGlobalUnicast() || a.Is4() && best.Is6()
		if !best.IsValid() || a.IsGlobalUnicast() && isBetter {
			best = a
		}
	}
	return best
}

// checkReachable tries the first of peers and the one after self, so that together the nodes try every address.
// Daemons would retry a wrong one until the start times out.
func checkReachable(ctx context.Context, self string, peers []string) error {
	next := (slices.Index(peers, self) + 1) % max(len(peers), 1)
	for i, peer := range peers {
		if peer == self || i != 0 && i != next {
			continue
		}
		c, err := (&net.Dialer{Timeout: control.ReachTimeout}).DialContext(ctx, "tcp", peer)
		if err == nil {
			_ = c.Close()
			continue
		}

		// A refusal or a reset comes from the peer's host, so the address is right. The peer is starting at the
		// same time, and may have released its reserved port before its daemon listens.
		if !errors.Is(err, syscall.ECONNREFUSED) && !errors.Is(err, syscall.ECONNRESET) {
			return fmt.Errorf("cannot reach another node: %w; %s", err, control.AddressRemedy)
		}
	}
	return nil
}
