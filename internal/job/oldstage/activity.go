package oldstage

import (
	"bytes"
	"context"
	"io"
	"os"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
)

const (
	// logAfter is how long a text file must stay open, or keep growing, to count as a log. A marker takes less.
	logAfter = 3 * time.Second
	// suspectFor is how long after the failure of a mount a rewritten file may still refer to what that has lost.
	suspectFor = 30 * time.Second
	// A log is copied whole: every logInterval, but with no more than logBytesPerSec on average.
	logInterval    = 5 * time.Second
	logBytesPerSec = 1 << 20
)

// activity is what a drain has seen of a file since it was created or truncated. Times are the drain's own.
type activity struct {
	last           entry
	first, changed time.Time
	copied         time.Time // as a log
	isLog          bool
	wasDrained     bool
	suspect        time.Time // when a mount failed while it was not yet safe, or zero
}

func (a *activity) isDue() bool {
	return time.Since(a.copied) >= max(logInterval, time.Duration(a.last.Size/logBytesPerSec)*time.Second)
}

// activities follows the files that the job has changed.
type activities map[posix.Ino]*activity

// observe sets the activity of the dirty regular files, and returns the successor of the receiver.
func (known activities) observe(ctx context.Context, all snapshots) activities {
	next := activities{}
	for _, s := range all {
		for _, n := range s.nodes {
			a := known[n.id.ino]
			if n.dirty && n.Mode.IsRegular() {
				if a == nil || a.last.generation != n.generation && time.Since(a.suspect) > suspectFor {
					a = &activity{last: n.entry, first: time.Now(), changed: time.Now()}
				}
				a.update(ctx, s.src, n.entry)
				n.activity = a
			}
			if a != nil && (n.dirty || time.Since(a.changed) < time.Hour) {
				next[n.id.ino], a.wasDrained = a, a.wasDrained || !n.dirty
			}
		}
	}
	return next
}

func (a *activity) update(ctx context.Context, src *tree, e entry) {
	if !isSameData(a.last, e) {
		a.changed = time.Now()
	}
	active := e.writing || e.Size > a.last.Size
	isNamedLikeLog := logPattern.MatchString(e.name()) || isTrajectory(e)
	a.isLog = a.isLog && e.name() == a.last.name() ||
		active && (isNamedLikeLog || time.Since(a.first) >= logAfter && isText(ctx, src, e))
	a.last = e
}

func isSameData(a, b entry) bool {
	return a.id == b.id && a.Size == b.Size && a.Mtime == b.Mtime && a.generation == b.generation
}

// peekTimeout bounds a read that is only an optimization, in case the file's node is down.
const peekTimeout = 2 * time.Second

// isText reports whether a file begins with lines of text.
func isText(ctx context.Context, src *tree, e entry) bool {
	ctx, cancel := context.WithTimeout(ctx, peekTimeout)
	defer cancel()
	f, err := src.fs.(*view).WithContext(ctx).OpenFile(src.join(e.path()), os.O_RDONLY, 0)
	if err != nil {
		return false
	}
	defer f.Close()
	head, _ := io.ReadAll(io.NewSectionReader(f, 0, 4096))
	return bytes.ContainsAny(head, "\n\r") && !bytes.ContainsFunc(head, func(r rune) bool { return r < '\a' })
}

// copies has the external path to which each file was last drained.
type copies map[posix.Ino]string

// update returns the successor of the receiver.
func (known copies) update(all snapshots, isDrained func(*node) bool) copies {
	next := make(copies, len(known))
	for _, s := range all {
		for _, n := range s.nodes {
			if next[n.id.ino] = known[n.id.ino]; isDrained(n) {
				next[n.id.ino] = s.externalTop + "/" + n.path()
			}
		}
	}
	return next
}

// markNeeded sets snapshot.needed.
func (known copies) markNeeded(all snapshots) {
	for _, n := range all.listDirty() {
		for _, s := range all {
			if name := known[n.id.ino]; name != "" && n.waiting && (n.open || n.isLog()) {
				s.needed = append(s.needed, name)
			}
		}
	}
}
