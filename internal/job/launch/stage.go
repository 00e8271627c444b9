package launch

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/job/oldstage"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/transfer"
)

// progressInterval is the time between lines of progress. It is a judgment, and longer than a terminal would need,
// because they usually go to a batch job's log.
const progressInterval = 5 * time.Second

// transferLog prints the progress of one transfer.
type transferLog struct {
	log         *log.Logger
	label       string
	start, next time.Time
}

func newTransferLog(log *log.Logger, label string) *transferLog {
	const firstReport = time.Second // a shorter transfer gets only its last line
	return &transferLog{log: log, label: label, start: time.Now(), next: time.Now().Add(firstReport)}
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
	if err == nil {
		l.log.Printf("%s: done, %s, %s in %.1f s", l.label, english.Plural(int(p.Files), "file", ""),
			bytesize.Format(p.Bytes), time.Since(l.start).Seconds())
	}
}

func (g *group) listWorkers() (workers []transfer.Worker) {
	for _, n := range g.listReachable() {
		workers = append(workers, n)
	}
	return workers
}

// stage performs one stage-in, or restores a drain, on all nodes that are not lost.
func (g *group) stage(ctx context.Context, spec stage.Spec) error {
	run := stage.Run
	l := newTransferLog(g.log, "stage-in from "+spec.External)
	if spec.Drain {
		run = func(
			ctx context.Context, c *client.FS, s stage.Spec, _ []transfer.Worker, report func(transfer.Progress),
		) (transfer.Progress, error) {
			return oldstage.Restore(ctx, c, s, nil, report)
		}
		l.label = "restore from " + spec.External
	}

	// The record of what was staged in is kept at the root, the one directory that the job cannot remove or
	// replace.
	spec.BaselineDir = "/"
	p, err := run(ctx, g.client, spec, g.listWorkers(), l.report)
	l.finish(p, err)
	return err
}

// nameOutput returns the flag of 'benchfs run' that spec is from.
func nameOutput(spec stage.Spec) string {
	if spec.Drain {
		return "drain"
	}
	return "stage-out"
}

// stageOut attempts every transfer, even if one fails, and reports whether another attempt could save more. It
// supplies the workers and callbacks of o.
func (g *group) stageOut(ctx context.Context, specs []stage.Spec, o oldstage.OutOptions) (resumable bool, err error) {
	logs := make([]*transferLog, len(specs))
	for i, spec := range specs {
		logs[i] = newTransferLog(g.log, nameOutput(spec)+" to "+spec.External)
	}

	// Files on a dead node are named before any copying, because the job may be killed before the final message.
	list := newMissingList()
	o.Report = func(i int, p transfer.Progress) { logs[i].report(p) }
	o.OnOffline = func(m oldstage.MissingError) { g.log.Print("saving what survives; ", list.describe(m)) }

	// All transfers go into one call, which publishes their files in the order in which the job completed them. One
	// at a time, a marker in one destination could appear before its data in another.
	results := oldstage.RunOut(ctx, g.client, specs, o)
	var missing oldstage.MissingError
	for i, r := range results {
		for _, line := range r.Notices {
			g.log.Print(line)
		}

		// Err also covers missing files, and keeps such a transfer from being logged as done. They are collected
		// apart from other failures, so that one message names those of all transfers.
		logs[i].finish(r.Progress, r.Err())
		missing = append(missing, r.Missing...)
		err = errors.Join(err, r.Failure)
	}

	// The early list is out of date now: the node may have returned, or more files may have failed.
	list.remove()
	if len(missing) == 0 {
		// Any other failure, such as a full destination, may be repaired before a resume.
		return err != nil, err
	}

	// A file that its writer has not finished is saved under another name. It fails the job, but a resume would do
	// no better, and advising one would keep the nodes' data for good.
	text := list.describe(missing)
	resumable = err != nil || !missing.IsFinal()
	if !resumable {
		text += "\nAll of these were saved, as far as they were written. Check them, and rename those that you want."
	}
	return resumable, errors.Join(err, errors.New(text))
}

// maxMissingNamed is how many missing files a message names: about a screenful.
const maxMissingNamed = 20

// missingList is the file that names all missing files, if there are too many for a message.
type missingList struct {
	dirs []string // where to try to create it; relative ones are ignored
	name string   // "" while there is none
}

func newMissingList() *missingList {
	return &missingList{dirs: []string{filepath.Dir(findLogFile()), os.Getenv("HOME"), os.TempDir()}}
}

// describe returns a message that names the files, or some of them and the list.
func (l *missingList) describe(m oldstage.MissingError) string {
	text := l.shorten(m.Error())
	if m.NeedsNode() {
		text += "\nIf the node returns with its disk, resume with it."
	}
	return text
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
		f, err := os.CreateTemp(dir, "benchfs-missing-*.txt")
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
