// Package discovery finds a cluster's nodes by DNS: whoever takes the address of a node also takes dns+srv://NAME, and asks for the SRV records
// of that name. dns+srv://RESOLVER/NAME asks one name server, HOST or HOST:PORT, in place of the machine's own.
package discovery

import (
	"context"
	"fmt"
	"net"
	"regexp"
	"strconv"
	"strings"
	"time"
)

const scheme = "dns+srv://"

// dialTime bounds how long a name server may take to accept a connection.
const dialTime = 2 * time.Second

var name = regexp.MustCompile(`^[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*\.?$`)

// Is reports whether server is to be looked up by [Resolve].
func Is(server string) bool { return strings.HasPrefix(server, scheme) }

// IsDomain reports whether s is the name of a domain.
func IsDomain(s string) bool { return len(s) < 254 && name.MatchString(s) }

// Check returns what is wrong with an address that [Is] one of ours.
func Check(server string) error {
	_, _, err := parse(server)
	return err
}

func parse(server string) (resolver, service string, err error) {
	service = strings.TrimPrefix(server, scheme)
	if at := strings.IndexByte(service, '/'); at >= 0 {
		resolver, service = service[:at], service[at+1:]
		if _, _, err := net.SplitHostPort(resolver); err != nil {
			resolver = net.JoinHostPort(strings.Trim(resolver, "[]"), "53")
		}
		host, port, err := net.SplitHostPort(resolver)
		if _, e := strconv.ParseUint(port, 10, 16); err != nil || e != nil || host == "" {
			return "", "", fmt.Errorf("%q names no resolver: write dns+srv://HOST:PORT/NAME", server)
		}
	}
	if !IsDomain(service) {
		return "", "", fmt.Errorf("%q has no name such as dns+srv://_benchfs._tcp.example.com", server)
	}
	return resolver, service, nil
}

// Resolve returns the nodes behind an address that [Is] one of ours, as HOST:PORT, those first that the records prefer. The error is a
// [net.DNSError] when the name server has none.
func Resolve(ctx context.Context, server string) ([]string, error) {
	resolver, service, err := parse(server)
	if err != nil {
		return nil, err
	}
	r := net.DefaultResolver
	if resolver != "" {
		service = strings.TrimSuffix(service, ".") + "." // the machine's search list is for its own resolver
		r = &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
			return (&net.Dialer{Timeout: dialTime}).DialContext(ctx, network, resolver)
		}}
	}
	_, records, err := r.LookupSRV(ctx, "", "", service)
	if len(records) == 0 {
		return nil, err // one record that is wrong is no reason to do without the others
	}
	var addrs []string
	for _, record := range records {
		hosts := []string{strings.TrimSuffix(record.Target, ".")}
		if resolver != "" { // the machine's own may not know its names
			if found, err := r.LookupHost(ctx, record.Target); err == nil {
				hosts = found
			}
		}
		for _, host := range hosts {
			addrs = append(addrs, net.JoinHostPort(host, strconv.Itoa(int(record.Port))))
		}
	}
	return addrs, nil
}
