package transfer

import (
	"context"
	"fmt"
	"sync"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/links"
)

// Progress counts regular files and symlinks. The totals grow while the source is being listed.
type Progress struct {
	Files      int64 `json:"files"` // complete at the destination, including skipped ones
	TotalFiles int64 `json:"total_files"`
	Bytes      int64 `json:"bytes"` // including holes, skipped data and ranges of incomplete files
	TotalBytes int64 `json:"total_bytes"`

	SkippedFiles int64  `json:"skipped_files"` // found complete
	SkippedBytes int64  `json:"skipped_bytes"`
	Failed       int64  `json:"failed"`     // files and directories
	Special      int64  `json:"special"`    // sockets, FIFOs and devices that are not copied
	Unverified   int64  `json:"unverified"` // source objects whose ETag is not a checksum
	LostWorkers  int64  `json:"lost_workers,omitempty"`
	WorkerError  string `json:"worker_error,omitempty"` // why the first worker was lost

	Conflicts int64  `json:"conflicts,omitempty"`  // files that both sides have changed
	SeedError string `json:"seed_error,omitempty"` // why the transfer could not record what it has copied

	FollowedLinks int64  `json:"followed_links,omitempty"` // symlinks that leave the source, copied as their targets
	BrokenLinks   int64  `json:"broken_links,omitempty"`   // those whose targets are missing or contain the source
	BrokenLink    string `json:"broken_link,omitempty"`    // one of them, quoted
	Excluded      string `json:"excluded,omitempty"`       // the job's own files in the source, quoted

	Omitted      int64  `json:"omitted,omitempty"`       // other entries of the source that are left out
	OmittedNames string `json:"omitted_names,omitempty"` // the first of them, quoted and with the reasons
}

// Warnings returns what the user should know even if the transfer has succeeded, a line each.
func (p Progress) Warnings() (lines []string) {
	warn := func(format string, args ...any) { lines = append(lines, fmt.Sprintf(format, args...)) }

	if p.Special > 0 {
		warn("sockets, FIFOs or devices not copied: %d", p.Special)
	}
	if p.Omitted > maxOmittedNames {
		warn("left out %s, and %d more", p.OmittedNames, p.Omitted-maxOmittedNames)
	} else if p.Omitted > 0 {
		warn("left out %s", p.OmittedNames)
	}
	if p.FollowedLinks > 0 {
		warn("symbolic links that leave the source, replaced by copies of their targets: %d", p.FollowedLinks)
	}
	if p.BrokenLinks > 0 {
		warn("symbolic links that dangle or lead to a parent of the source, kept as links: %d, such as %s",
			p.BrokenLinks, p.BrokenLink)
	}
	if p.Excluded != "" {
		warn("left out the job's own files: %s", p.Excluded)
	}
	if p.Unverified > 0 {
		warn("objects not verified against their ETag, which is not a usable checksum: %d", p.Unverified)
	}
	if p.SeedError != "" {
		warn("cannot record what was copied (%s), so a later stage-out to the same place may undo changes made there",
			p.SeedError)
	}
	if p.LostWorkers > 0 {
		warn("nodes dropped from the transfer: %d (%s)", p.LostWorkers, p.WorkerError)
	}
	return lines
}

// reportInterval is the time between reports.
const reportInterval = timing.PollInterval

// Tally holds the [Progress] of a transfer. The zero value is ready, and it is safe for concurrent use.
type Tally struct {
	mu       sync.Mutex
	progress Progress
}

// Update calls f under the tally's lock.
func (t *Tally) Update(f func(*Progress)) {
	t.mu.Lock()
	defer t.mu.Unlock()

	f(&t.progress)
}

// Get returns the current counts.
func (t *Tally) Get() (now Progress) {
	t.Update(func(p *Progress) { now = *p })
	return now
}

// AddBytes counts bytes that were copied, or skipped because the destination had them.
func (t *Tally) AddBytes(n int64, skipped bool) {
	t.Update(func(p *Progress) {
		p.Bytes += n
		if skipped {
			p.SkippedBytes += n
		}
	})
}

// AddFile counts a complete file, but not its bytes.
func (t *Tally) AddFile(skipped bool) {
	t.Update(func(p *Progress) {
		p.Files++
		if skipped {
			p.SkippedFiles++
		}
	})
}

// AddLink counts a symlink of the source if it is followed or broken.
func (t *Tally) AddLink(name string, plan links.Plan) {
	t.Update(func(p *Progress) {
		if plan.Data != nil {
			p.FollowedLinks++
		}
		if plan.Broken {
			p.BrokenLinks++
			if p.BrokenLink == "" {
				p.BrokenLink = filetree.Quote(name)
			}
		}
	})
}

// maxOmittedNames is enough to show a pattern, without flooding a job's log.
const maxOmittedNames = 10

// AddOmission counts an entry of the source that is left out.
func (t *Tally) AddOmission(name string, reason error) {
	t.Update(func(p *Progress) {
		p.Omitted++
		if p.Omitted > maxOmittedNames {
			return
		}

		if p.OmittedNames != "" {
			p.OmittedNames += ", "
		}
		p.OmittedNames += fmt.Sprintf("%s (%v)", filetree.Quote(name), reason)
	})
}

// AddExclusion names one of the job's own files in the source.
func (t *Tally) AddExclusion(name string) {
	t.Update(func(p *Progress) {
		if p.Excluded != "" {
			p.Excluded += ", "
		}
		p.Excluded += filetree.Quote(name)
	})
}

// StartReports calls report serially, about ten times a second and a last time from stop. report may be nil.
func (t *Tally) StartReports(report func(Progress)) (stop func()) {
	if report == nil {
		return func() {}
	}

	ctx, cancel := context.WithCancel(context.Background())
	var reporter sync.WaitGroup
	reporter.Go(func() {
		for backoff.Sleep(ctx, reportInterval) {
			report(t.Get())
		}
	})

	return func() {
		// Without the wait, an older report could overtake the final one.
		cancel()
		reporter.Wait()
		report(t.Get())
	}
}
