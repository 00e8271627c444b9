package launch

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/job/attach"
	"github.com/benchfs/benchfs/internal/job/attach/pace"
	"github.com/benchfs/benchfs/internal/job/launch/control"
)

const (
	// Each fetcher polls all nodes, so a large job has only as many as its limit on requests calls for. It starts with
	// one for each minFetcherRequests, and adds more to keep their shares at grownFetcherRequests.
	minFetcherRequests   = 4
	grownFetcherRequests = 16

	// probeTimeout is by how much a node whose firewall drops requests to S3 delays the job's start. It lets a
	// healthy node outlast one lost DNS query, which the resolver repeats after 5 s.
	probeTimeout = 10 * time.Second
)

// fetcherSet is the coordinator's view of the agents that fetch from one source. It is not safe for concurrent use.
type fetcherSet struct {
	source   *attach.Attachment
	maxShare int
	nodes    []*node // all of the job
	tried    int     // how many of those have been probed
	members  []*node
}

func (s *fetcherSet) getShare(limit int, n *node) int {
	return min(pace.Share(limit, slices.Index(s.members, n), len(s.members)), s.maxShare)
}

// recruit starts fetchers on those of the first count nodes that see the source and have not been tried before.
func (s *fetcherSet) recruit(ctx context.Context, count, limit int) error {
	candidates := s.nodes[s.tried:max(min(count, len(s.nodes)), s.tried)]
	s.tried += len(candidates)

	// Each node starts as soon as its own probe has succeeded. The command may be running already, so a silent node
	// would otherwise delay its reads, and leave it without any fetcher if this process were killed meanwhile. The
	// first shares therefore assume that all candidates will join. The next exchange hands out the rest.
	expected := fetcherSet{maxShare: s.maxShare, members: slices.Concat(s.members, candidates)}
	var mu sync.Mutex // guards s.members
	_, err := callEach(ctx, candidates, probeTimeout+requestTimeout,
		func(ctx context.Context, n *node) (control.None, error) {
			// A fetcher that does not see the source would fail the reads that it is assigned.
			if !s.seesSource(ctx, n) {
				return control.None{}, nil
			}
			mu.Lock()
			s.members = append(s.members, n)
			mu.Unlock()

			// Recorded before it is sent, so that an agent that is relaunched at any later time fetches too.
			r := control.FetchRequest{Attachment: s.source, Requests: expected.getShare(limit, n)}
			n.update(func() { n.state.Fetches = append(n.state.Fetches, r) })
			return retryCall(ctx, n, control.MethodFetch, r)
		})

	// The members were appended as their probes finished, but a share depends on the member's index. Unless the
	// expected order is restored, some shares would fall at the next exchange, and the sum could exceed the limit
	// meanwhile.
	s.members = slices.DeleteFunc(expected.members, func(n *node) bool { return !slices.Contains(s.members, n) })
	return err
}

// seesSource probes a node. The source was checked on the launching host, but a compute node may lack that file system
// or a route to S3.
func (s *fetcherSet) seesSource(ctx context.Context, n *node) bool {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	_, err := retryCall(ctx, n, control.MethodProbe, s.source.Source)
	return err == nil
}

// exchange divides a limit among the fetchers, and returns the sum of their samples. Failures need no handling: a
// fetcher keeps its share until the next call, and the loss of a node is reported elsewhere.
func (s *fetcherSet) exchange(ctx context.Context, limit int) (sum pace.Sample) {
	// A user's limit never grows, so its fetchers stay the same, as the guarantee of pace.Share requires.
	_ = s.recruit(ctx, limit/grownFetcherRequests, limit)
	samples, _ := callEach(ctx, s.members, pace.Interval, func(ctx context.Context, n *node) (pace.Sample, error) {
		r := control.PaceRequest{Secret: s.source.Secret, Requests: s.getShare(limit, n)}
		return call(ctx, n, control.MethodPace, r)
	})
	for _, sample := range samples {
		sum.Add(sample)
	}
	return sum
}

// callEach is like visitAll, but ends with ctx, and also returns the results of the calls that have succeeded.
func callEach[T any](
	ctx context.Context, nodes []*node, timeout time.Duration, call func(context.Context, *node) (T, error),
) (results []T, _ error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var mu sync.Mutex
	err := visitAll(nodes, timeout, func(_ context.Context, n *node) error {
		result, err := call(ctx, n)
		if err == nil {
			mu.Lock()
			defer mu.Unlock()
			results = append(results, result)
		}
		return err
	})
	return results, err
}
