package launch

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/internal/job/drain/publish"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store/access"
	"github.com/benchfs/benchfs/internal/job/transfer"
	"github.com/benchfs/benchfs/internal/volume"
)

// progressInterval is the time between lines of progress. It is longer than a terminal would need, because they usually
// go to a batch job's log.
const progressInterval = timing.MinProgressLogInterval

// transferLog prints the progress of one transfer.
type transferLog struct {
	log         *log.Logger
	label       string
	ifEmpty     string // the last line of a transfer without files
	start, next time.Time
}

func newTransferLog(log *log.Logger, label, ifEmpty string) *transferLog {
	const firstReport = timing.ProgressDelay // a shorter transfer gets only its last line
	return &transferLog{log: log, label: label, ifEmpty: ifEmpty, start: time.Now(), next: time.Now().Add(firstReport)}
}

func (l *transferLog) report(p transfer.Progress) {
	if now := time.Now(); now.After(l.next) {
		l.next = now.Add(progressInterval)
		l.log.Printf("%s: %d of %d files, %s of %s",
			l.label, p.Files, p.TotalFiles, bytesize.Format(p.Bytes), bytesize.Format(p.TotalBytes))
	}
}

func (l *transferLog) finish(p transfer.Progress, err error) {
	for _, warning := range p.Warnings() {
		l.log.Printf("%s: %s", l.label, warning)
	}
	if err != nil {
		return
	}

	if p.Files == 0 && p.Bytes == 0 {
		l.log.Printf("%s: %s", l.label, l.ifEmpty)
		return
	}

	// Files that were only renamed or are unchanged would make the transfer seem faster than it was.
	line := fmt.Sprintf("%s: done, %s, %s in %.1f s", l.label, english.Plural(int(p.Files), "file", ""),
		bytesize.Format(p.Bytes-p.SkippedBytes), time.Since(l.start).Seconds())
	if p.SkippedBytes > 0 {
		line += "; another " + bytesize.Format(p.SkippedBytes) + " needed no copying"
	}
	l.log.Print(line)
}

func (g *group) listWorkers() (workers []transfer.Worker) {
	for _, n := range g.listReachable() {
		workers = append(workers, n)
	}
	return workers
}

// copyIn performs a stage-in or a restore, and logs its progress under label. run must be repeatable.
func (g *group) copyIn(
	ctx context.Context, label, ifEmpty string, patience time.Duration,
	run func(report func(transfer.Progress)) (transfer.Progress, error),
) error {
	attempt := func() error {
		l := newTransferLog(g.log, label, ifEmpty)
		p, err := run(l.report)
		if err == nil {
			// This process writes files too, and a node that takes over from it must not find them suspect.
			err = volume.Unwrap(g.client).FlushCloses(ctx)
		}
		l.finish(p, err)
		return err
	}
	return g.retryStep(ctx, "stage-in", patience, attempt)
}

// nameOutput returns the flag of 'benchfs run' that spec is from.
func nameOutput(spec stage.Spec) string {
	if spec.Drain {
		return "drain"
	}
	return "stage-out"
}

// maxMissingNamed is how many missing files a message names: about a screenful.
const maxMissingNamed = 20

// missingList is the file that names all missing or changed files, if there are too many for a message.
type missingList struct {
	dirs []string // where to try to create it; relative ones are ignored
	name string   // "" while there is none
}

// newMissingList returns the list of a job with the given outputs.
func newMissingList(specs []stage.Spec) *missingList {
	// In a drain's destination, the list would alter the drained state, and the next job would restore it.
	isDrained := func(dir string) bool {
		return slices.ContainsFunc(specs, func(s stage.Spec) bool {
			return s.Drain && !s.IsS3() && isInside(s.External, dir)
		})
	}
	dirs := []string{filepath.Dir(findLogFile()), os.Getenv("HOME"), os.TempDir()}
	return &missingList{dirs: slices.DeleteFunc(dirs, isDrained)}
}

// shorten takes a heading and a line for each file. If those are too many, it moves them to the list.
func (l *missingList) shorten(text string) string {
	lines := strings.SplitAfter(text, "\n")
	if files := len(lines) - 1; files > maxMissingNamed && l.save(text) {
		return fmt.Sprintf("%s  and %d more; all are listed in %s",
			strings.Join(lines[:1+maxMissingNamed], ""), files-maxMissingNamed, l.name)
	}
	return text
}

func (l *missingList) save(text string) bool {
	// A full disk may be the very reason for the list, so several places are tried, and a partial file is removed.
	for _, dir := range l.dirs {
		l.remove()
		if !filepath.IsAbs(dir) {
			continue
		}
		f, err := os.CreateTemp(dir, "benchfs-files-*.txt")
		if err != nil {
			continue
		}
		l.name = f.Name()
		if _, err = fmt.Fprintln(f, text); errors.Join(err, f.Close()) == nil {
			return true
		}
	}
	l.remove()
	return false
}

func (l *missingList) remove() {
	if l.name != "" {
		_ = os.Remove(l.name) // a later message supersedes it
		l.name = ""
	}
}

// warnOfMixedSources names the sources at which another job is publishing, or was killed while it did. It does not
// recover them, since that would stop a job that is alive.
func warnOfMixedSources(ctx context.Context, logger *log.Logger, sources []stage.Spec) {
	for _, spec := range sources {
		location, err := access.Locate(ctx, spec.External)
		if err != nil {
			continue // the stage-in or attach reports it
		}
		pending, err := publish.IsPending(ctx, location)
		if err != nil && ctx.Err() == nil {
			logger.Printf("cannot tell whether a job is publishing at a source: %v", err)
		} else if pending {
			logger.Printf("%s may mix two states, since a job has not finished publishing there; "+
				"if that was killed, 'benchfs drain recover' completes it", filetree.Quote(spec.External))
		}
	}
}
