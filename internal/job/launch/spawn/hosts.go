package spawn

import (
	"errors"
	"fmt"
	"os"
	"regexp"
	"strconv"
	"strings"
)

// maxHosts catches a mistyped range before it starts that many processes. A job could not have many more anyway:
// BENCHFS_SERVER lists all nodes, and Linux limits a variable to 128 KiB, which leaves 32 bytes for each.
const maxHosts = 4096

// hostPattern matches names that are safe as a node ID, a directory name and an argument of ssh, after an optional
// USER@.
var hostPattern = regexp.MustCompile(`^(\w[\w.@-]*@)?\w[\w.-]{0,63}$`)

// slotsPattern matches the number of processes in MPICH's HOST:N.
var slotsPattern = regexp.MustCompile(`:\d+$`)

func trimUser(login string) string { return login[strings.LastIndex(login, "@")+1:] }

// ParseHosts returns the hosts in arg, in order and without duplicates. arg is a host list in Slurm's
// syntax, such as "cn[01-16,20],gpu1", or the path of a file with one such list per line. Text after
// the first word of a line, such as MPI's "slots=4", is ignored, and so are MPICH's ":4" and # comments.
// A host may have the form USER@HOST.
func ParseHosts(arg string) ([]string, error) {
	// With a slash it is a path, so that a missing file is reported as such. A directory that happens to have a
	// host's name is no host file.
	if info, err := os.Stat(arg); !strings.Contains(arg, "/") && (err != nil || info.IsDir()) {
		return ExpandHosts(arg)
	}
	text, err := os.ReadFile(arg)
	if err != nil {
		return nil, err
	}
	var lists []string
	for line := range strings.Lines(string(text)) {
		line, _, _ = strings.Cut(line, "#")
		if words := strings.Fields(line); len(words) > 0 {
			lists = append(lists, slotsPattern.ReplaceAllString(words[0], ""))
		}
	}
	hosts, err := ExpandHosts(lists...)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", arg, err)
	}
	return hosts, nil
}

// ExpandHosts returns the hosts of lists in Slurm's syntax, in order and without duplicates.
func ExpandHosts(lists ...string) (hosts []string, _ error) {
	seen := map[string]bool{}

	// Names are checked as they are generated, so that a range such as [1-999999999] fails before it fills the
	// memory.
	add := func(host string) error {
		switch {
		// The next case would refuse HOST:PORT too, but could not say what to do instead.
		case strings.Contains(host, ":"):
			return fmt.Errorf("%q is not a host name; give a port with --ssh 'ssh -p PORT'", host)
		case !hostPattern.MatchString(host):
			return fmt.Errorf("%q is not a host name", host)
		// MPI's host files repeat a host for each of its processes. It gets one node, whatever the user name,
		// because the host's name becomes the node's ID and directory.
		case seen[trimUser(host)]:
		case len(hosts) == maxHosts:
			return fmt.Errorf("more than %d hosts", maxHosts)
		default:
			seen[trimUser(host)] = true
			hosts = append(hosts, host)
		}
		return nil
	}

	for _, list := range lists {
		for _, pattern := range splitOutsideBrackets(list) {
			if err := expandRanges(pattern, add); err != nil {
				return nil, err
			}
		}
	}
	if len(hosts) == 0 {
		return nil, errors.New("no hosts listed")
	}
	return hosts, nil
}

func splitOutsideBrackets(list string) []string {
	var parts []string
	start := 0
	inside := false
	for i, c := range list {
		switch {
		case c == '[' || c == ']':
			inside = c == '['
		case c == ',' && !inside:
			parts = append(parts, list[start:i])
			start = i + 1
		}
	}
	return append(parts, list[start:])
}

// expandRanges calls add for each name that pattern stands for. Numbers are padded to the width of
// their range's lower bound.
func expandRanges(pattern string, add func(string) error) error {
	prefix, rest, opened := strings.Cut(pattern, "[")
	ranges, suffix, closed := strings.Cut(rest, "]")
	if !opened || !closed {
		return add(pattern)
	}
	for r := range strings.SplitSeq(ranges, ",") {
		from, to, isRange := strings.Cut(r, "-")
		if !isRange {
			to = from
		}
		low, lowErr := strconv.ParseUint(from, 10, 32)
		high, highErr := strconv.ParseUint(to, 10, 32)
		if lowErr != nil || highErr != nil || low > high {
			return fmt.Errorf("%q in %q is not a number or an ascending range", r, pattern)
		}
		for n := low; n <= high; n++ {
			// The suffix may have further ranges, as in rack[1-2]n[1-8].
			if err := expandRanges(fmt.Sprintf("%s%0*d%s", prefix, len(from), n, suffix), add); err != nil {
				return err
			}
		}
	}
	return nil
}
