package config

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"github.com/benchfs/benchfs/internal/bytesize"
)

// Limit is what a user, a job, a client or what lies below a directory of the root may take. 0 means any amount.
type Limit struct {
	Filter string // one of Filters
	Name   string // "*" = each one that has no limit of its own
	// What a user or a directory may hold. Bytes of a job or a client are what it may write.
	Bytes, Files int64
	// What may be read and written, and asked for, in a second.
	ByteRate, RequestRate int64
}

// Filters are those who can have limits.
var Filters = []string{"user", "job", "client", "directory"}

// ParseLimit reads a limit such as "user alice bytes=2T files=1000000 bytes/s=500M requests/s=10000".
func ParseLimit(text string) (Limit, error) {
	filter, rest, _ := strings.Cut(strings.TrimSpace(text), " ")
	l := Limit{Filter: filter}
	words := strings.Fields(rest)
	fields := map[string]*int64{"bytes": &l.Bytes, "files": &l.Files, "bytes/s": &l.ByteRate, "requests/s": &l.RequestRate}
	name := len(words)
	for name > 0 {
		key, value, _ := strings.Cut(words[name-1], "=")
		field := fields[key]
		if field == nil {
			break
		}
		n, err := bytesize.Parse(strings.TrimPrefix(value, "+"))
		if err != nil || n == 0 {
			return l, fmt.Errorf("%q: %s=%s is no amount such as 1000000, 500M or 2T", text, key, value)
		}
		*field = n
		name--
	}
	l.Name = strings.Join(words[:name], " ")
	switch {
	case !slices.Contains(Filters, filter):
		return l, fmt.Errorf("%q does not begin with one of %s", text, strings.Join(Filters, ", "))
	case l.Name == "":
		return l, fmt.Errorf("%q does not say which %s", text, filter)
	case name == len(words):
		return l, fmt.Errorf("%q limits nothing: add bytes=, files=, bytes/s= or requests/s=", text)
	case filter == "directory" && l.Name != "*" && (l.Name[0] != '/' || strings.Contains(l.Name[1:], "/")):
		return l, fmt.Errorf("%q: only a directory of the root, such as /scratch, can have a limit", text)
	case filter != "user" && filter != "directory" && l.Files > 0:
		return l, fmt.Errorf("%q: files are counted by user and by directory; a %s can have bytes=, bytes/s= and requests/s=", text, filter)
	}
	return l, nil
}

// Limits returns the limits, of which a later one takes the place of an earlier one for the same.
func (c *Cluster) Limits() []Limit {
	var all []Limit
	for _, text := range c.Limit {
		l, _ := ParseLimit(text) // it was checked
		all = append(slices.DeleteFunc(all, func(o Limit) bool { return o.Filter == l.Filter && o.Name == l.Name }), l)
	}
	return all
}

// Routes are the listeners whose connections are bounded.
var Routes = []string{"rpc", "http", "web", "grpc", "dns"}

// Connections returns how many connections one of Routes may have.
func (n Network) Connections(route string) int {
	for _, text := range slices.Backward(n.RouteConnections) {
		if name, most, _ := parseRoute(text); name == route { // it was checked
			return most
		}
	}
	return n.MaxConnections
}

func parseRoute(text string) (route string, most int, err error) {
	route, number, _ := strings.Cut(text, "=")
	if most, err = strconv.Atoi(number); err != nil || most < 1 || !slices.Contains(Routes, route) {
		return "", 0, fmt.Errorf("%q is not as web=100, with one of %s", text, strings.Join(Routes, ", "))
	}
	return route, most, nil
}
