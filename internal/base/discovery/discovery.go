// Package discovery locates nodes through DNS SRV records. Wherever a node address is accepted,
// dns+srv://NAME is accepted too. dns+srv://RESOLVER/NAME queries the given name server (HOST or
// HOST:PORT) instead of the system resolver.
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

// dialTimeout bounds connecting to a name server. It leaves time for one retransmitted SYN, which Linux sends after
// a second.
const dialTimeout = 2 * time.Second

var domainPattern = regexp.MustCompile(`^[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*\.?$`)

// IsSRV reports whether server is a dns+srv:// address, to be passed to [Resolve].
func IsSRV(server string) bool { return strings.HasPrefix(server, scheme) }

// IsDomain reports whether s is a syntactically valid domain name.
func IsDomain(s string) bool { return len(s) < 254 && domainPattern.MatchString(s) }

// Validate checks the syntax of a dns+srv:// address.
func Validate(server string) error {
	_, _, err := parse(server)
	return err
}

func parse(server string) (resolver, service string, err error) {
	service = strings.TrimPrefix(server, scheme)
	if at := strings.IndexByte(service, '/'); at >= 0 {
		resolver = service[:at]
		service = service[at+1:]
		if _, _, err := net.SplitHostPort(resolver); err != nil {
			resolver = net.JoinHostPort(strings.Trim(resolver, "[]"), "53")
		}
		host, port, err := net.SplitHostPort(resolver)
		if _, e := strconv.ParseUint(port, 10, 16); err != nil || e != nil || host == "" {
			return "", "", fmt.Errorf("invalid resolver in %q: use dns+srv://HOST:PORT/NAME", server)
		}
	}
	if !IsDomain(service) {
		return "", "", fmt.Errorf("invalid service name in %q: use a name such as dns+srv://_benchfs._tcp.example.com",
			server)
	}
	return resolver, service, nil
}

// Resolve returns the HOST:PORT targets of a dns+srv:// address, ordered by SRV priority and
// weight. If there are no records, the error is a [net.DNSError].
func Resolve(ctx context.Context, server string) ([]string, error) {
	resolver, service, err := parse(server)
	if err != nil {
		return nil, err
	}
	r := net.DefaultResolver
	if resolver != "" {
		service = strings.TrimSuffix(service, ".") + "." // the search list applies to the system resolver only

		// Only Go's own resolver calls Dial, which replaces the system's name server with the given one.
		r = &net.Resolver{PreferGo: true, Dial: func(ctx context.Context, network, _ string) (net.Conn, error) {
			return (&net.Dialer{Timeout: dialTimeout}).DialContext(ctx, network, resolver)
		}}
	}
	_, records, err := r.LookupSRV(ctx, "", "", service)
	if len(records) == 0 {
		return nil, err // err is ignored if some records are valid
	}
	var addrs []string
	for _, record := range records {
		hosts := []string{strings.TrimSuffix(record.Target, ".")}
		if resolver != "" { // the system resolver may not know the targets
			// If this lookup fails, the name stays in the list. The system resolver may know it after all, and one
			// bad target must not hide the others.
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
