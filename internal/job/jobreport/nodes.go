package jobreport

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/mount/ioprofile"
)

// Node describes the I/O of one mount.
type Node struct {
	Name string `json:"name"`
	Traffic
	Waiting Seconds `json:"waiting_secs"` // wall-clock time during which a request was pending
	Share   float64 `json:"waiting_share"`
	Causes  []Cause `json:"causes"` // add up to Waiting; the largest first
	// Straggler explains why the node waited much longer than the others. It is empty if it did not.
	Straggler string `json:"straggler,omitempty"`

	mount    mount
	timeline Timeline
}

// A straggler waits stragglerFactor times as long as the median node, and the difference is at least
// stragglerShare of the job and minStragglerDelay.
const (
	stragglerFactor   = 2
	stragglerShare    = 0.05
	minStragglerDelay = Seconds(0.25)
)

func (r *Report) addNodes(mounts []mount) {
	r.Timeline = newTimeline(r.Duration)
	var skewed []string
	for _, m := range mounts {
		n := Node{Name: m.node, Waiting: toSeconds(m.Waiting), mount: m, timeline: newTimeline(r.Duration)}
		n.Share = r.calculateShare(n.Waiting)
		n.Causes = listCauses(m.Profile)
		n.add(m.Total)

		// A profile is placed on the job's timeline by its host's clock. If that is off, I/O falls outside, and the
		// chart would show an idle node without a reason. A tenth may be missing, since mounts also work after the
		// command.
		offset := toSeconds(m.Start.Sub(r.Start))
		r.Timeline.add(m.Profile, offset)
		if n.timeline.add(m.Profile, offset) < 0.9*float64(n.ReadBytes+n.WriteBytes) {
			skewed = append(skewed, m.node)
		}
		r.Nodes = append(r.Nodes, n)
	}
	if skewed != nil {
		r.addNote("The charts lack I/O of %s that fell outside the job's run time. The clocks may differ.",
			formatList(skewed))
	}

	// The median is the reference because a straggler cannot shift it; of two nodes it is the faster. The ratio
	// alone would mark a node that has waited 2 ms instead of 1, so the difference must also matter to the job.
	slices.SortStableFunc(r.Nodes, func(a, b Node) int { return cmp.Compare(b.Waiting, a.Waiting) })
	median := r.Nodes[len(r.Nodes)/2]
	for i := range r.Nodes {
		n := &r.Nodes[i]
		delay := n.Waiting - median.Waiting
		if n.Waiting >= stragglerFactor*median.Waiting && delay >= max(minStragglerDelay, stragglerShare*r.Duration) {
			work := compareWork(n.Traffic, median.Traffic)
			n.Straggler = fmt.Sprintf("waited %s longer than the median node; %s", delay, work)
		}
	}
}

// warnOfStarvation names the nodes whose mounts have lacked CPU time for long enough to change the report's verdict.
func (r *Report) warnOfStarvation() {
	// A mount times a request only once one of its threads runs and has read it. So the time that those threads
	// spend in a run queue can hide as much waiting. As in package ioprofile, they may queue behind each other for as
	// long as they run.
	var starved []string
	for _, n := range r.Nodes {
		cpu := n.mount.CPU
		if toSeconds(cpu.Queued-cpu.Running) >= max(minStragglerDelay, smallShare*r.Duration) {
			starved = append(starved, n.Name)
		}
	}
	if starved == nil {
		return
	}
	r.hasGaps = true
	r.Warning = fmt.Sprintf("The CPUs of %s were overloaded, so the job may have waited much longer than shown, "+
		"and that delay can appear under other causes, such as the network. Leave BenchFS a core or two on each node.",
		formatList(starved))
}

// compareWork tells an imbalance in the job from a node that is served more slowly.
func compareWork(t, median Traffic) string {
	bytes := t.ReadBytes + t.WriteBytes
	medianBytes := median.ReadBytes + median.WriteBytes

	// A node has done more work if it exceeds the median by half. The constant terms ignore differences between
	// nodes that are nearly idle.
	switch {
	case bytes > medianBytes*3/2+1<<20:
		return fmt.Sprintf("it moved more data (%s, against %s)", bytesize.Format(bytes), bytesize.Format(medianBytes))
	case t.Requests > median.Requests*3/2+100:
		return fmt.Sprintf("it made more requests (%s, against %s)",
			formatCount(t.Requests), formatCount(median.Requests))
	}
	return "its requests took longer"
}

// Timeline holds rates per second for equal intervals that together make up the job.
type Timeline struct {
	Step     Seconds   `json:"step_secs"`
	Read     []float64 `json:"read_bytes_per_sec"`
	Write    []float64 `json:"write_bytes_per_sec"`
	Metadata []float64 `json:"metadata_requests_per_sec"`
}

const (
	maxIntervals = 120
	minInterval  = Seconds(0.02) // shorter ones would show single requests as peaks
)

func newTimeline(duration Seconds) Timeline {
	n := max(int(min(duration/minInterval, maxIntervals)), 1)
	return Timeline{max(duration/Seconds(n), minInterval), make([]float64, n), make([]float64, n), make([]float64, n)}
}

// add spreads the samples of a profile that starts at offset over the intervals they overlap. It returns
// the number of bytes that fell within the timeline.
func (t *Timeline) add(p *ioprofile.Profile, offset Seconds) (bytes float64) {
	for i, s := range p.Timeline {
		// The last sample ends with the last request.
		from := offset + Seconds(i)*toSeconds(p.Step)
		to := min(from+toSeconds(p.Step), offset+toSeconds(p.End.Sub(p.Start)))

		// a and b are the sample's bounds in units of intervals. A sample lasts at least a microsecond, so that one
		// without a length still counts.
		a := max(float64(min(from, to-1e-6)/t.Step), 0)
		b := min(float64(to/t.Step), float64(len(t.Read)))
		for j := math.Floor(a); a < b && j < b; j++ {
			part := (min(b, j+1) - max(a, j)) / (b - a)
			bytes += part * float64(s.ReadBytes+s.WriteBytes)
			t.Read[int(j)] += part * float64(s.ReadBytes) / float64(t.Step)
			t.Write[int(j)] += part * float64(s.WriteBytes) / float64(t.Step)
			t.Metadata[int(j)] += part * float64(s.Metadata) / float64(t.Step)
		}
	}
	return bytes
}
