package config

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"syscall"

	"github.com/benchfs/benchfs/internal/base/bytesize"
)

// Limit holds the rate limits of a user, job, client or top-level directory. Zero means unlimited.
type Limit struct {
	Filter string `json:"filter"` // one of Filters
	Name   string `json:"name"`   // "*" applies to each one without a limit of its own
	// Bytes is the quota on the data that a job or client writes.
	Bytes int64 `json:"bytes,omitempty"`
	// Rate limits per second. ByteRate covers reads and writes.
	ByteRate    int64 `json:"bytes_per_sec,omitempty"`
	RequestRate int64 `json:"requests_per_sec,omitempty"`
}

// Filters are the kinds of entity that a limit can apply to.
var Filters = []string{"user", "job", "client", "directory"}

// ParseLimit parses a limit such as "job nightly bytes=2T bytes/s=500M requests/s=10000".
func ParseLimit(text string) (Limit, error) {
	filter, rest, _ := strings.Cut(strings.TrimSpace(text), " ")
	l := Limit{Filter: filter}
	words := strings.Fields(rest)

	// files= is never valid. It is parsed so that the error can point to quotas, and so that it does not silently
	// become part of the name.
	var files int64
	fields := map[string]*int64{
		"bytes": &l.Bytes, "files": &files, "bytes/s": &l.ByteRate, "requests/s": &l.RequestRate,
	}

	// A name may contain spaces and equals signs, and has no quotes. So the limits are taken from the end, and what
	// remains is the name.
	name := len(words)
	for name > 0 {
		key, value, _ := strings.Cut(words[name-1], "=")
		field := fields[key]
		if field == nil {
			break
		}

		// Zero is rejected because a Limit reads it as unlimited, the opposite of what was written.
		// A leading plus sign, which bytesize does not accept, is tolerated and has no meaning.
		n, err := bytesize.Parse(strings.TrimPrefix(value, "+"))
		if err != nil || n == 0 {
			return l, fmt.Errorf("%q: %s=%s is not a positive amount such as 1000000, 500M or 2T", text, key, value)
		}
		*field = n
		name--
	}
	l.Name = strings.Join(words[:name], " ")

	switch {
	case !slices.Contains(Filters, filter):
		return l, fmt.Errorf("%q does not begin with one of %s", text, strings.Join(Filters, ", "))
	case l.Name == "":
		return l, fmt.Errorf("%q is missing the name of the %s", text, filter)
	case name == len(words):
		return l, fmt.Errorf("%q sets no limit: add bytes=, bytes/s= or requests/s=", text)
	case filter == "directory" && l.Name != "*" && (l.Name[0] != '/' || strings.Contains(l.Name[1:], "/")):
		return l, fmt.Errorf("%q: only a top-level directory, such as /scratch, can have a limit", text)
	case files > 0 || l.Bytes > 0 && (filter == "user" || filter == "directory"):
		return l, fmt.Errorf("%q: use 'benchfs quota set' to limit the files and bytes of a user or directory", text)
	}
	return l, nil
}

// Limits returns the parsed limits. A later entry replaces an earlier one for the same entity.
func (c *Cluster) Limits() []Limit {
	var all []Limit
	for _, text := range c.Limit {
		l, _ := ParseLimit(text) // already validated
		all = append(slices.DeleteFunc(all, func(o Limit) bool { return o.Filter == l.Filter && o.Name == l.Name }), l)
	}
	return all
}

// Routes are the listeners that have a connection limit.
var Routes = []string{"rpc", "http", "web", "grpc", "dns"}

// ConnectionLimit returns the maximum number of connections for one of [Routes]. Unless it is
// configured, it depends on this process's limit on open files.
func (n Network) ConnectionLimit(route string) int {
	files := syscall.Rlimit{Cur: 1024}
	_ = syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files) // Go has raised the soft limit to the hard one
	derived := deriveConnectionLimit(route, int(min(files.Cur, 1<<30)))
	return cmp.Or(n.ConfiguredLimit(route), derived)
}

// ConfiguredLimit is like [Network.ConnectionLimit], but returns 0 for a limit that is not configured.
func (n Network) ConfiguredLimit(route string) int {
	for _, text := range slices.Backward(n.RouteConnections) {
		if name, limit, _ := parseRoute(text); name == route { // already validated
			return limit
		}
	}
	return n.MaxConnections
}

// deriveConnectionLimit divides the file descriptors that data files and pending handshakes leave. With
// all routes and tunnels full, about an eighth of them remains for the connections between nodes.
func deriveConnectionLimit(route string, files int) int {
	sockets := max(files-2048, files/4)
	if route == "rpc" {
		return min(max(sockets*2/3, 1), 1<<16) // the upper bound limits their memory
	}
	return min(max(sockets/32, 128), 4096)
}

func parseRoute(text string) (route string, limit int, err error) {
	route, number, _ := strings.Cut(text, "=")
	limit, err = strconv.Atoi(number)
	if err != nil || limit < 1 || !slices.Contains(Routes, route) {
		return "", 0, fmt.Errorf("%q is not ROUTE=COUNT, such as web=100, where ROUTE is one of %s",
			text, strings.Join(Routes, ", "))
	}
	return route, limit, nil
}
