// Package jobreport explains a job's I/O. It merges the profiles of the job's mounts with the
// cluster's disk statistics, names the causes of the waiting, and prints a summary or an HTML page. The rules are
// described in docs/report.md.
package jobreport

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/mount/ioprofile"
)

// Job is the input of [Build].
type Job struct {
	Command    []string  // nil if unknown; ExitCode is then ignored
	Start, End time.Time // if zero, those of the first and last request
	ExitCode   int
	// Profiles holds the files written by 'benchfs mount --profile', by node name. An empty value
	// stands for a node whose profile is lost.
	Profiles map[string][]byte
	// Lost names the nodes that are known to be unreachable. The report does not wait for them.
	Lost []string
	Background
}

// Background describes the transfers that ran beside a job.
type Background struct {
	Attached []Attached `json:"attached,omitempty"`
	Drain    *Drain     `json:"drain,omitempty"`
}

// Attached describes the use of an attached source.
type Attached struct {
	Dir string `json:"dir"`
	// ServedBytes is what the nodes have sent to mounts. It includes readahead that no program has used.
	ServedBytes  int64   `json:"served_bytes"`
	HitRate      float64 `json:"hit_rate"` // the share of ServedBytes that has not waited for the source
	FetchedBytes int64   `json:"fetched_bytes"`
	FilledBytes  int64   `json:"filled_bytes"` // that the background fill has passed
}

// Drain describes a drain at the end of the command.
type Drain struct {
	CopiedBytes      int64    `json:"copied_bytes"`
	CopiedAfterBytes int64    `json:"copied_after_bytes"` // by the round then under way, and the last
	PeakBacklogBytes int64    `json:"peak_backlog_bytes"`
	SafeAge          *Seconds `json:"safe_age_secs"` // of the drained state; nil if there was none

	Rounds   int64   `json:"rounds"`
	Paused   Seconds `json:"paused_secs"` // how long the snapshots have made writers wait, in total
	MaxPause Seconds `json:"max_pause_secs"`

	ReleasedBytes int64   `json:"released_bytes"`  // of the files that were only at a destination after stage-out
	SpaceWait     Seconds `json:"space_wait_secs"` // how long writers have waited for space
}

// Report describes a job's I/O. Its JSON encoding is the output of 'benchfs report --json'. All of its
// strings are printable.
type Report struct {
	Command  string    `json:"command,omitempty"`
	ExitCode *int      `json:"exit_code,omitempty"`
	Start    time.Time `json:"start,omitzero"`
	Duration Seconds   `json:"duration_secs"`
	Traffic
	Background
	Metadata int64 `json:"metadata_requests"`

	Findings    []Finding   `json:"findings"`    // the causes of Nodes[0] by decreasing cost, then those of others
	Nodes       []Node      `json:"nodes"`       // by decreasing waiting time
	Operations  []Operation `json:"operations"`  // by decreasing time
	Files       []Entry     `json:"files"`       // the busiest, by decreasing time
	Directories []Entry     `json:"directories"` // likewise
	Disks       []Disk      `json:"disks"`       // slow ones first
	Sizes       []SizeClass `json:"request_sizes"`
	Timeline    Timeline    `json:"timeline"`
	Notes       []string    `json:"notes"` // failed requests, and what is missing from the report

	// Warning says why the waiting times and their causes are unreliable. It is empty if nothing suggests that.
	Warning string `json:"warning,omitempty"`

	nodeNames map[string]string // by address; empty without the cluster
	hasGaps   bool              // some waiting may not have been recorded
}

// Seconds is a duration.
type Seconds float64

func toSeconds(d time.Duration) Seconds { return Seconds(d.Seconds()) }

// Traffic sums up requests.
type Traffic struct {
	Requests   int64 `json:"requests"`
	ReadBytes  int64 `json:"read_bytes"`
	WriteBytes int64 `json:"write_bytes"`
}

func (t *Traffic) add(u ioprofile.Usage) {
	t.Requests += u.Requests
	t.ReadBytes += u.ReadBytes
	t.WriteBytes += u.WriteBytes
}

// Operation describes the requests of one kind, such as "lookup".
type Operation struct {
	Name     string  `json:"name"`
	Requests int64   `json:"requests"`
	Failed   int64   `json:"failed"`
	Time     Seconds `json:"time_secs"` // sum of their durations
	Max      Seconds `json:"max_secs"`
}

// SizeClass describes the reads and writes in a range of sizes.
type SizeClass struct {
	Below      int64 `json:"below_bytes,omitempty"` // exclusive limit; 0 for the last class
	Reads      int64 `json:"reads"`
	ReadBytes  int64 `json:"read_bytes"`
	Writes     int64 `json:"writes"`
	WriteBytes int64 `json:"write_bytes"`
}

// mount is the profile of one node.
type mount struct {
	node string
	*ioprofile.Profile
}

func (m mount) listFiles() []ioprofile.Entry { return m.Files }
func (m mount) listDirs() []ioprofile.Entry  { return m.Dirs }

// Build returns the report for a job. It reads disk statistics from the cluster of fsys, unless that
// is nil. Whatever it cannot obtain, it mentions in [Report.Notes]; it returns an error only if no
// profile is usable.
func Build(ctx context.Context, fsys *client.FS, job Job) (*Report, error) {
	// The lists are not nil, so that scripts find arrays in the JSON. Names come from the job, and are made
	// printable as they enter the report, so that no output can send control characters to a terminal.
	r := &Report{Findings: []Finding{}, Disks: []Disk{}, Notes: []string{}}
	r.Drain = job.Drain
	for _, a := range job.Attached {
		a.Dir = ioprofile.Printable(a.Dir)
		r.Attached = append(r.Attached, a)
	}
	mounts, err := r.parseProfiles(job.Profiles)
	if err != nil {
		return nil, err
	}
	if job.Command != nil {
		r.Command = formatCommand(job.Command)
		r.ExitCode = &job.ExitCode
	}

	// The period comes first, since timelines and shares are relative to it.
	r.setPeriod(job, mounts)
	r.addOperations(mounts)
	r.addSizes(mounts)
	r.addNodes(mounts)
	r.warnOfStarvation()

	files := mergeEntries(mounts, mount.listFiles)
	dirs := mergeEntries(mounts, mount.listDirs)
	r.Files = files[:min(len(files), maxEntries)]
	r.Directories = dirs[:min(len(dirs), maxEntries)]
	if slices.ContainsFunc(mounts, func(m mount) bool { return m.Pruned }) {
		r.addNote("The job used too many files to track each one, so the figures for single files and directories " +
			"are lower bounds.")
	}

	// The findings name the slow disks and the nodes that addDisks has found.
	r.addDisks(ctx, fsys, mounts, job.Lost)
	r.addFindings()
	return r, nil
}

// AddReleased records the sum of the destinations' released bytes, or a note with the error that has prevented their
// measurement. r.Drain must not be nil.
func (r *Report) AddReleased(released []int64, err error) {
	if err != nil {
		r.addNote("The size of the released files is unknown, and shown as zero: %v.", err)
		return
	}
	for _, bytes := range released {
		r.Drain.ReleasedBytes += bytes
	}
}

func (r *Report) addNote(format string, args ...any) {
	r.Notes = append(r.Notes, ioprofile.Printable(fmt.Sprintf(format, args...)))
}

// parseProfiles returns the usable profiles, sorted by node.
func (r *Report) parseProfiles(profiles map[string][]byte) ([]mount, error) {
	// A report is most wanted when something went wrong, so a dead node or a corrupt profile only costs a note. The
	// notes keep the user from taking partial totals for the whole job's.
	var mounts []mount
	var missing, unfinished []string
	problem := errors.New("no node has a profile")
	for _, key := range slices.Sorted(maps.Keys(profiles)) {
		node := ioprofile.Printable(key)
		p, err := ioprofile.Parse(profiles[key])
		if err != nil {
			missing = append(missing, node)

			// An empty profile stands for a lost one, and its parse error would say nothing. Any other explains the
			// failure if no profile is usable.
			if len(profiles[key]) > 0 {
				problem = fmt.Errorf("profile of %s: %w", node, err)
			}
			continue
		}
		mounts = append(mounts, mount{node, p})
		if !p.Final {
			unfinished = append(unfinished, node)
		}
	}

	if len(mounts) == 0 {
		return nil, fmt.Errorf("build I/O report: %w", problem)
	}
	r.hasGaps = missing != nil || unfinished != nil
	if missing != nil {
		r.addNote("The I/O of %s is missing: there is no usable profile.", formatList(missing))
	}
	if unfinished != nil {
		r.addNote("The last seconds of %s may be missing: the mount was killed or is still running.",
			formatList(unfinished))
	}
	return mounts, nil
}

func (r *Report) setPeriod(job Job, mounts []mount) {
	var first, last time.Time
	for _, m := range mounts {
		if !m.Start.IsZero() && (first.IsZero() || m.Start.Before(first)) {
			first = m.Start
		}
		if m.End.After(last) {
			last = m.End
		}
	}
	if !job.Start.IsZero() && !job.End.IsZero() {
		first = job.Start
		last = job.End
	}
	r.Start = first
	r.Duration = toSeconds(max(last.Sub(first), 0))
}

// calculateShare returns which fraction of the job's duration d is. A mount also serves requests
// before and after the job, so d can be longer.
func (r *Report) calculateShare(d Seconds) float64 {
	return min(divide(float64(d), float64(r.Duration)), 1)
}

func (r *Report) addOperations(mounts []mount) {
	byName := map[string]Operation{}
	failed := int64(0)
	for _, m := range mounts {
		r.add(m.Total)
		for _, s := range m.Timeline {
			r.Metadata += s.Metadata
		}
		for name, s := range m.Ops {
			o := byName[name]
			byName[name] = Operation{
				Name: ioprofile.Printable(name), Requests: o.Requests + s.Count, Failed: o.Failed + s.Failed,
				Time: o.Time + toSeconds(s.Time), Max: max(o.Max, toSeconds(s.Max)),
			}
			failed += s.Failed
		}
	}
	r.Operations = slices.AppendSeq([]Operation{}, maps.Values(byName))
	byTime := func(a, b Operation) int { return cmp.Or(cmp.Compare(b.Time, a.Time), cmp.Compare(a.Name, b.Name)) }
	slices.SortFunc(r.Operations, byTime)
	if failed > 0 {
		r.addNote("%s failed with an I/O error or for lack of space. Check the job's output.",
			formatPlural(failed, "request"))
	}
}

func (r *Report) addSizes(mounts []mount) {
	r.Sizes = make([]SizeClass, len(ioprofile.SizeLimits)+1)
	for i := range r.Sizes {
		c := &r.Sizes[i]
		if i < len(ioprofile.SizeLimits) {
			c.Below = ioprofile.SizeLimits[i]
		}
		for _, m := range mounts {
			c.Reads += m.ReadSizes[i].Count
			c.ReadBytes += m.ReadSizes[i].Bytes
			c.Writes += m.WriteSizes[i].Count
			c.WriteBytes += m.WriteSizes[i].Bytes
		}
	}
}

// divide returns a/b, or 0 if b is not positive.
func divide(a, b float64) float64 {
	if b <= 0 {
		return 0
	}
	return a / b
}
