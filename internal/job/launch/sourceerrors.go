package launch

import (
	"context"
	"slices"
	"sync"

	"github.com/benchfs/benchfs/internal/job/launch/control"
)

// maxSourceErrors is how many errors of attached data are printed while the command runs, and again at its end. It
// keeps a program that skips many unreadable files from flooding the job's output.
const maxSourceErrors = 20

// sourceErrors chooses which errors of attached data to print. Each ping repeats the latest ones of its mount, and
// many hosts may get the same.
type sourceErrors struct {
	mu      sync.Mutex
	printed []string
}

// choose returns the new ones among a mount's errors, which are oldest first. It prefers the latest if there are too
// many. At the end of the command, it admits each mount's last one in any case, since that may have ended the job.
func (s *sourceErrors) choose(lines []string, atEnd bool) (chosen []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	limit := maxSourceErrors
	if atEnd {
		limit *= 2
	}
	for i, line := range slices.Backward(lines) {
		fits := len(s.printed) < limit || atEnd && i == len(lines)-1
		if fits && !slices.Contains(s.printed, line) {
			s.printed = append(s.printed, line)
			chosen = append(chosen, line)
		}
	}
	slices.Reverse(chosen)
	return chosen
}

func (s *sourceErrors) hasAny() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.printed) > 0
}

// printSourceErrors does not use report, since these are no faults of a node for which a step should be repeated.
func (g *group) printSourceErrors(n *node, lines []string, atEnd bool) {
	for _, line := range g.sourceErrors.choose(lines, atEnd) {
		g.log.Printf("%s: %s", n.Node, line)
	}
}

// printLastMessages prints what has happened since the last pings. A program that gets an error usually ends at once,
// and the nodes' logs are removed with the job. It must follow an inspection, which makes the agents query the mounts.
func (s *finalizer) printLastMessages() {
	_ = visitAll(s.g.nodes, control.PingTimeout, func(ctx context.Context, n *node) error {
		// A node that may be dead must not use up the time for stage-out. Its last ping is the best that is known.
		if !s.endings[n].silent {
			_ = s.g.ping(ctx, n)
		}
		s.g.printSourceErrors(n, n.getLastPing().SourceErrors, true)
		return nil
	})
}
