package jobreport

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/mount/ioprofile"
)

// Finding is a problem that has cost the job time.
type Finding struct {
	// Kind is "tiny-writes", "tiny-reads", "fsync-storm", "lock-contention" or "slow-disk".
	Kind  string `json:"kind"`
	Title string `json:"title"`
	// Cost is the wall-clock time for which it made callers wait, on the node that it affected most.
	// Share is the same as a fraction of the job's duration.
	Cost     Seconds  `json:"cost_secs"`
	Share    float64  `json:"cost_share"`
	Node     string   `json:"node"`
	Evidence string   `json:"evidence"`
	Where    []string `json:"where"` // files, directories with a final slash, or NODE:DIR for a disk
	Advice   string   `json:"advice"`
}

// A problem that costs less than either of these is not worth a reader's attention.
const (
	minCost      = Seconds(0.1)
	minCostShare = 0.02
)

func (r *Report) addFinding(f Finding) {
	f.Share = r.calculateShare(f.Cost)
	if f.Cost >= minCost && f.Share >= minCostShare {
		r.Findings = append(r.Findings, f)
	}
}

// patternRule says when a pattern is a problem, and what to do about it.
type patternRule struct {
	kind, title string
	// minCount is the number of matching requests that one node must have made. A slow cluster makes
	// any request expensive, so cost alone does not show that the job is at fault.
	minCount     int64
	evidence     func(count, meanBytes int64) string
	advice       string
	sharedAdvice string // added if several nodes write the main file
}

var patternRules = [ioprofile.NumPatterns]patternRule{
	ioprofile.TinyWrites: {
		kind: "tiny-writes", title: "Tiny writes", minCount: 1000,
		evidence: func(count, meanBytes int64) string {
			return fmt.Sprintf("%s of %s on average, each a round trip to the mount.",
				formatPlural(count, "write"), bytesize.Format(meanBytes))
		},
		advice: "Buffer the output and write 64 KiB or more at a time. In Python, remove flush=True, " +
			"buffering=0 and -u; in C++, use '\\n' instead of std::endl; in C, use fwrite without fflush.",
		sharedAdvice: "Give each node its own file: " +
			"a mount cannot buffer writes to a file that other nodes are writing.",
	},
	ioprofile.TinyReads: {
		kind: "tiny-reads", title: "Tiny reads", minCount: 1000,
		evidence: func(count, meanBytes int64) string {
			return fmt.Sprintf("%s of %s on average that bypassed the page cache.",
				formatPlural(count, "read"), bytesize.Format(meanBytes))
		},
		advice: "Read 64 KiB or more at a time, or let the kernel cache the file: open it read-only and " +
			"without O_DIRECT, after its writers have closed it.",
	},
	ioprofile.SmallSyncs: {
		kind: "fsync-storm", title: "fsync storm", minCount: 100,
		evidence: func(count, meanBytes int64) string {
			return fmt.Sprintf("%s fsync calls or synchronous writes that persisted only %s on average.",
				formatCount(count), bytesize.Format(meanBytes))
		},
		advice: "Sync once per checkpoint or batch, not per record, and do not open files with O_SYNC or O_DSYNC. " +
			"Other nodes see the data without fsync. With SQLite, put many statements in one transaction.",
	},
	ioprofile.LockWaits: {
		kind: "lock-contention", title: "Lock contention", minCount: 1,
		evidence: func(count, _ int64) string {
			return fmt.Sprintf("%s found the lock taken, and the caller waited or polled for it.",
				formatPlural(count, "request"))
		},
		advice: "Give each process its own file and merge them afterwards, or lock only the byte range " +
			"that it changes. Do not compute while holding the lock. Appends with O_APPEND need no lock.",
	},
}

func (r *Report) findPatterns(mounts []mount, files, dirs []Entry) {
	for p := range ioprofile.NumPatterns {
		rule := patternRules[p]
		f := Finding{Kind: rule.kind, Title: rule.title, Where: []string{}, Advice: rule.advice}

		// The evidence is summed over all nodes, but the cost is that of the worst one. Nodes wait at the same
		// time, so a sum could not be compared with the job's duration. If none has made enough requests, the cost
		// stays 0, and addFinding drops the finding.
		var count, bytes int64
		for _, m := range mounts {
			s := m.Patterns[p]
			count += s.Count
			bytes += s.Bytes
			if s.Count >= rule.minCount && toSeconds(s.Waiting) > f.Cost {
				f.Cost = toSeconds(s.Waiting)
				f.Node = m.node
			}
		}
		f.Evidence = rule.evidence(count, bytes/max(count, 1))

		culprits, areFiles := findCulprits(p, files, dirs)
		for _, e := range culprits {
			// A trailing slash tells the reader that this is a directory. The root has one already.
			if !areFiles && e.Path != "/" {
				e.Path += "/"
			}
			f.Where = append(f.Where, e.Path)
		}

		// Several writers matter only for a file. In a directory, each may already have its own. areFiles also
		// implies that there is a culprit, and the first is the costliest.
		if areFiles && culprits[0].writers > 1 && rule.sharedAdvice != "" {
			f.Advice += " " + rule.sharedAdvice
		}
		r.addFinding(f)
	}
}

// findSlowDisks estimates what each slow disk has cost. A mount does not know which disk it waits
// for, so a disk gets the same share of the wait for file data that its delay has of all disks' time.
func (r *Report) findSlowDisks(mounts []mount) {
	m := slices.MaxFunc(mounts, func(a, b mount) int { return cmp.Compare(a.DataWaiting, b.DataWaiting) })
	var total Seconds
	for _, d := range r.Disks {
		total += d.Read.Time + d.Write.Time + d.Sync.Time
	}
	for _, d := range r.Disks {
		if d.Slow == "" {
			continue
		}
		r.addFinding(Finding{
			Kind: "slow-disk", Title: "Slow disk", Node: m.node,
			Cost:     min(toSeconds(m.DataWaiting)*d.delay/total, d.delay),
			Evidence: d.Slow, Where: []string{d.Node + ":" + d.Dir},
			Advice: fmt.Sprintf("Files are striped over all disks, so the slowest sets the pace. On %s, "+
				"look for errors (dmesg) and other users of the disk (iostat -x). "+
				"Leave the node out of the next job, or run 'benchfs cluster drain %[1]s'.", d.Node),
		})
	}
}
