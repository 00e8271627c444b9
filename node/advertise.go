package node

import (
	"net"
	"os"
)

// advertiseAddr returns the listen address bound, with a wildcard IP replaced by host.
func advertiseAddr(bound, host string) string {
	h, port, err := net.SplitHostPort(bound)
	if ip := net.ParseIP(h); err != nil || ip == nil || !ip.IsUnspecified() {
		return bound
	}
	return net.JoinHostPort(host, port)
}

// advertiseHost returns the host to advertise for a listener at bound: this machine's IP address in
// peers, if it is listed with the same port, and otherwise the host name.
func advertiseHost(bound string, peers []string) string {
	_, port, _ := net.SplitHostPort(bound) // a listen address always has a port
	for _, peer := range peers {
		if h, p, err := net.SplitHostPort(peer); err == nil && p == port && isLocalIP(h) {
			return h
		}
	}
	name, err := os.Hostname()
	if err != nil {
		return "localhost"
	}
	return name
}

// isLocalIP reports whether host is a non-loopback IP address of this machine.
func isLocalIP(host string) bool {
	ip := net.ParseIP(host)
	addrs, err := net.InterfaceAddrs()
	if ip == nil || ip.IsLoopback() || err != nil {
		return false
	}
	for _, a := range addrs {
		if n, ok := a.(*net.IPNet); ok && n.IP.Equal(ip) {
			return true
		}
	}
	return false
}
