package manifest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strconv"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// FilePrefix starts the name of each file of a manifest in the work area.
const FilePrefix = "manifest."

// File is an entry of a work area.
type File struct {
	Name  string
	Size  int64 // in bytes
	Mtime posix.Time

	// IsDeleted marks an empty object in S3, since credentials that cannot delete an object empty it instead.
	// In a directory, an empty file is corrupt.
	IsDeleted bool
}

// Reader is the work area in which a manifest is stored.
type Reader interface {
	// List returns at least the files that start with FilePrefix and can be trusted.
	List(ctx context.Context) ([]File, error)
	// Read returns no bytes for a file that is missing.
	Read(ctx context.Context, name string) ([]byte, error)
}

// Storage is a work area that can be changed.
type Storage interface {
	Reader
	// Write is atomic and durable.
	Write(ctx context.Context, name string, data []byte) error
	Remove(ctx context.Context, names []string) error
}

// Kind tells who has written a part of a manifest.
type Kind string

const (
	// Drained changes are from the one process at a time that owns the destination, and so have an order.
	Drained Kind = "drain"
	// StagedOut changes are from plain stage-outs, of which any number may run beside each other and a drain. Their
	// order is only a guess. If an outdated entry prevails, it does not match its file, and is ignored.
	StagedOut Kind = "out"
)

// segment is an immutable file with the combined effect of the changes numbered first to last. One that starts at 0
// needs no earlier one.
type segment struct {
	File
	kind        Kind
	first, last uint64
	writer      string

	data []byte // its contents, if this process has written it and it is small
}

var segmentPattern = regexp.MustCompile(`^manifest\.(drain|out)\.(\d{1,18})\.(\d{1,18})\.([\w-]+)(~?)$`)

// listSegments returns the segments in the order in which they apply, and those that later ones have replaced.
func listSegments(ctx context.Context, r Reader) (live, obsolete []segment, _ error) {
	files, err := r.List(ctx)
	if err != nil {
		return nil, nil, err
	}

	var all []segment
	for _, f := range files {
		// In a directory, a file ends with a tilde until it is complete. A drain that has left one has been fenced,
		// but a stage-out may still be writing.
		if m := segmentPattern.FindStringSubmatch(f.Name); m != nil && !f.IsDeleted {
			s := segment{File: f, kind: Kind(m[1]), writer: m[4]}
			s.first, _ = strconv.ParseUint(m[2], 10, 64) // the pattern has matched
			s.last, _ = strconv.ParseUint(m[3], 10, 64)
			if m[5] == "" {
				all = append(all, s)
			} else if s.kind == Drained {
				obsolete = append(obsolete, s)
			}
		}
	}

	// This order is the fence. A process checks that it owns the destination before each write, so after it has lost
	// that, at most one more write arrives. Its number is at most that of the new owner's first, and its writer is
	// less. So whatever the new owner writes applies later, or replaces it.
	slices.SortFunc(all, func(a, b segment) int {
		return cmp.Or(cmp.Compare(a.kind, b.kind), cmp.Compare(a.last, b.last), cmp.Compare(a.writer, b.writer),
			cmp.Compare(b.first, a.first))
	})
	for _, s := range all {
		for s.kind == Drained && len(live) > 0 && s.first <= live[len(live)-1].first {
			obsolete = append(obsolete, live[len(live)-1])
			live = live[:len(live)-1]
		}
		live = append(live, s)
	}
	return live, obsolete, nil
}

var errVanished = errors.New("the manifest keeps changing while it is read")

func (s *segment) read(ctx context.Context, r Reader) (_ Change, err error) {
	data := s.data
	if data == nil {
		data, err = r.Read(ctx, s.Name)
		if err != nil {
			return Change{}, err
		}
	}
	if len(data) == 0 && s.Size > 0 {
		return Change{}, errVanished
	}

	c, err := Decode(data)
	if err != nil {
		return Change{}, fmt.Errorf("%s is %w", s.Name, err)
	}
	for i := range c.Entries {
		c.Entries[i].Recorded = cmp.Or(c.Entries[i].Recorded, s.Mtime)
	}
	return c, nil
}

// maxReads bounds how often a read starts again. Each time, another process has merged segments since the listing.
const maxReads = 10

// Read returns the manifest that the changes of some kinds yield. It is empty if there are none.
func Read(ctx context.Context, r Reader, kinds ...Kind) (Manifest, error) {
	for attempt := 1; ; attempt++ {
		live, _, err := listSegments(ctx, r)
		m := Manifest{}
		for i := 0; i < len(live) && err == nil; i++ {
			if slices.Contains(kinds, live[i].kind) {
				var c Change
				c, err = live[i].read(ctx, r)
				m.Apply(c)
			}
		}

		if err == nil {
			return m, nil
		}
		if !errors.Is(err, errVanished) || attempt == maxReads {
			return nil, err
		}
	}
}

// Log changes a stored manifest. A writer of [Drained] changes must check that it still owns the destination after
// [OpenLog], and before each change. A Log is not safe for concurrent use, and can only be cleared after an error.
type Log struct {
	storage Storage
	kind    Kind
	writer  string

	segments []segment // the live ones of this kind
	others   []segment // the live ones of the other kind
	obsolete []segment
}

// OpenLog lists a manifest's files. writer must be unique, and greater than that of any process that this one has
// fenced. It consists of letters, digits and hyphens.
func OpenLog(ctx context.Context, storage Storage, kind Kind, writer string) (*Log, error) {
	live, obsolete, err := listSegments(ctx, storage)
	if err != nil {
		return nil, err
	}

	l := &Log{storage: storage, kind: kind, writer: writer}
	if kind == Drained {
		l.obsolete = obsolete
	}
	for _, s := range live {
		if s.kind == kind {
			l.segments = append(l.segments, s)
		} else {
			l.others = append(l.others, s)
		}
	}
	return l, nil
}

// IsEmpty reports whether the destination has no manifest.
func (l *Log) IsEmpty() bool { return len(l.segments)+len(l.others) == 0 }

const (
	// growth is how many times larger than all later ones a segment must be in order to stay. So the later ones add
	// about a quarter to the space of the first, and a gigabyte has fewer than ten.
	growth = 4
	// minSegmentBytes is the size below which rewriting a segment costs less than another request at each start.
	minSegmentBytes = 16 << 10
	// maxCachedBytes is the size up to which a segment stays in memory, so that most merges read nothing.
	maxCachedBytes = 1 << 20
)

// Append stores a change, usually with one write and one removal. It merges it with the latest segments unless those
// are much larger, so on average the bytes written are those of the change times a logarithm of the manifest's size.
func (l *Log) Append(ctx context.Context, c Change) error {
	data, err := Encode(c)
	if err != nil {
		return err
	}

	kept := len(l.segments)
	for size := int64(len(data)); kept > 0 && l.segments[kept-1].Size <= max(growth*size, minSegmentBytes); kept-- {
		size += l.segments[kept-1].Size
	}

	// A merge can fail where the change alone does not: it needs more space, and segments that are intact. The change
	// belongs to a commit that has to be completed, so it is then stored by itself.
	if kept < len(l.segments) && l.merge(ctx, kept, c) == nil {
		return nil
	}
	hasFailed := kept < len(l.segments)
	if err := l.write(ctx, len(l.segments), data); err != nil || !hasFailed {
		return err
	}

	// Without a new listing, a segment that has vanished would fail all later merges.
	if reopened, err := OpenLog(ctx, l.storage, l.kind, l.writer); err == nil {
		*l = *reopened
	}
	return nil
}

// merge replaces the segments from the index kept on with one that also has c.
func (l *Log) merge(ctx context.Context, kept int, c Change) error {
	var changes []Change
	for _, s := range l.segments[kept:] {
		// If it has vanished, another process may have merged it into a segment that this one must not replace.
		old, err := s.read(ctx, l.storage)
		if err != nil {
			return err
		}
		changes = append(changes, old)
	}

	merged := combine(append(changes, c))
	if kept == 0 && l.kind == Drained {
		merged.Removals = nil
	}
	data, err := Encode(merged)
	if err != nil {
		return err
	}
	return l.write(ctx, kept, data)
}

// Replace makes entries the whole manifest.
func (l *Log) Replace(ctx context.Context, entries []Entry) error {
	data, err := Encode(Change{Entries: entries})
	if err != nil {
		return err
	}

	l.obsolete = append(l.obsolete, l.others...)
	l.others = nil
	return l.write(ctx, 0, data)
}

// Clear removes the manifest, which needs no space. The log cannot be used afterwards.
func (l *Log) Clear(ctx context.Context) error {
	var names []string
	for _, s := range slices.Concat(l.obsolete, l.segments, l.others) {
		names = append(names, s.Name)
	}
	return l.storage.Remove(ctx, names)
}

// write stores the next segment, which replaces those from the index kept on.
func (l *Log) write(ctx context.Context, kept int, data []byte) error {
	s := segment{kind: l.kind, writer: l.writer}
	if len(l.segments) > 0 {
		s.last = l.segments[len(l.segments)-1].last + 1
	}
	if kept == len(l.segments) {
		s.first = s.last
	} else if kept > 0 {
		s.first = l.segments[kept].first
	}
	s.Name = fmt.Sprintf("%s%s.%d.%d.%s", FilePrefix, s.kind, s.first, s.last, s.writer)
	s.Size = int64(len(data))
	if s.Size <= maxCachedBytes {
		s.data = data
	}
	if err := l.storage.Write(ctx, s.Name, data); err != nil {
		return err
	}

	// The old segments go only now that the new one is durable. Its name tells readers to pass over them, so a crash
	// or a failure here costs only space, until the next write.
	l.obsolete = append(l.obsolete, l.segments[kept:]...)
	l.segments = append(l.segments[:kept], s)
	var names []string
	for i := range l.obsolete {
		l.obsolete[i].data = nil
		names = append(names, l.obsolete[i].Name)
	}
	if len(names) > 0 && l.storage.Remove(ctx, names) == nil {
		l.obsolete = nil
	}
	return nil
}
