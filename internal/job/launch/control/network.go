package control

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/job/hardware"
)

// ReachTimeout bounds a TCP connect to another node. Linux resends a SYN after 1, 3 and 7 s, so this survives
// three lost packets.
const ReachTimeout = 10 * time.Second

// AddressRemedy ends an error about a node's address.
const AddressRemedy = "list the hosts by addresses that all of them can reach, or select a network with --interface"

// FindInterfaceIP returns an address of a network interface. Linux lists IPv4 addresses first.
func FindInterfaceIP(name string) (string, error) {
	i, err := net.InterfaceByName(name)
	if err != nil {
		return "", fmt.Errorf("interface %s: %w", name, err)
	}
	addrs, err := i.Addrs()
	if err != nil {
		return "", fmt.Errorf("interface %s: %w", name, err)
	}
	for _, a := range addrs {
		if n, ok := a.(*net.IPNet); ok && !n.IP.IsLinkLocalUnicast() {
			return n.IP.String(), nil
		}
	}
	return "", fmt.Errorf("interface %s has no IP address", name)
}

// FindSourceAddr returns this host's address on the route to another, if there is one. It sends nothing.
func FindSourceAddr(to netip.Addr) netip.Addr {
	const anyPort = 9
	c, err := net.Dial("udp", netip.AddrPortFrom(to, anyPort).String())
	if err != nil {
		return netip.Addr{}
	}
	defer c.Close()
	return c.LocalAddr().(*net.UDPAddr).AddrPort().Addr().Unmap()
}

// Route is a way to reach an agent.
type Route struct {
	Node string
	Addr netip.AddrPort
	RPC  netip.AddrPort // which the agent has reserved for its daemon
	Mbps int            // the least speed of the interface by which packets must leave
}

// Echo is an agent's response to a test of a route.
type Echo struct {
	Node    string
	Payload []byte
}

// echoBytes fills a packet of the largest MTU, that of IPoIB. A network whose hosts and switches disagree on the MTU
// delivers only small packets.
const echoBytes = 64 << 10

// TestRoutes returns for each route why it does not work, or "".
func TestRoutes(ctx context.Context, credentials *auth.Credentials, routes []Route) []string {
	ctx, cancel := context.WithTimeout(ctx, ReachTimeout)
	defer cancel()

	// The kernel accepts a connection even on a busy host, so that step gets less time than the rest.
	dialer := &net.Dialer{Timeout: PingTimeout}
	transport := &http.Transport{
		TLSClientConfig: credentials.TLSConfig(), DialContext: dialer.DialContext,
		TLSHandshakeTimeout: ReachTimeout, DisableKeepAlives: true,
	}
	links, listErr := hardware.ListLinks()
	failures := make([]string, len(routes))
	var tests sync.WaitGroup
	for i, r := range routes {
		tests.Go(func() {
			if err := r.test(ctx, &http.Client{Transport: transport}, links); err != nil {
				failures[i] = fmt.Sprintf("cannot reach %s there: %v", r.Node, err)
				if listErr != nil {
					// A link that could not be listed looks like a missing route.
					failures[i] += fmt.Sprintf(" (%v)", listErr)
				}
			}
		})
	}
	tests.Wait()
	return failures
}

func (r Route) test(ctx context.Context, client *http.Client, own []hardware.Link) error {
	// Linux accepts packets for any of its addresses on any interface, so a response might come by the slow network.
	if hardware.FindLink(own, FindSourceAddr(r.Addr.Addr())).Mbps < r.Mbps {
		return fmt.Errorf("no route to %s by that interface", r.Addr.Addr())
	}

	// A firewall may admit the agent's port, and not the daemon's, which is in another range.
	c, err := (&net.Dialer{Timeout: PingTimeout}).DialContext(ctx, "tcp", r.RPC.String())
	if err != nil {
		return err
	}
	_ = c.Close()

	// A private address can mean another host here. The handshake shows that the peer belongs to this job.
	reply, err := MethodEcho.Post(ctx, Peer{Addr: r.Addr.String(), HTTP: client}, make([]byte, echoBytes))
	if err == nil && reply.Node != r.Node {
		return fmt.Errorf("%s leads to %s", r.Addr, reply.Node)
	}
	return err
}
