package publish

import (
	"context"
	"fmt"
	"hash/crc32"
	"io/fs"
	"path"
	"slices"
	"strings"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Files in the directory of a transaction.
const (
	recordFile  = "record"
	decidedFile = "decided" // the first destination has had its record
	doneFile    = "done"    // all steps are durable
)

// record is all that is needed to apply a transaction.
type record struct {
	Exact  bool // attributes are exact, as in a drain, and not inherited as in a plain stage-out
	Undoes bool // it is an undo, which leaves a directory in place to which others have added files

	Limits store.Limits // of a directory's file system

	Steps []step    // in the order of publication
	Dirs  []dirStep // with all parents, by depth

	Entries []manifest.Entry // for the manifest, without what only the steps can tell

	Peers          []peer   // all destinations, if there are several; the first decides
	Consumed       []string // staged names to discard at the end
	Announced      bool     // the job's announcement is to be withdrawn at the end
	Survivors      string   // the directory of survivors that this creates
	SurvivingBytes int64
	Keep           string   // see Transaction
	Recopies       []string // likewise; sorted
	Continues      bool     // an earlier transaction has had the same Keep

	isLate      bool // see Transaction
	sparesNewer bool // likewise; a recovery does not need it, since it spares every version but the expected one
}

type peer struct {
	Location string
	ID       string
}

// step installs or removes one name of a file.
type step struct {
	Path   string
	Remove bool
	Old    string // the version that may be destroyed
	Any    bool   // so may any other, but not by a recovery, which can be days later

	Slot   string  // in a directory: the new file, relative to the transaction
	Object *object // in S3

	Patch   *patch        // if the file is changed in place; only the first of its names has it
	Patched string        // the version that the old file gets from a patch through other links, which is expected too
	Reused  bool          // the old inode may live on, under any name
	Appends bool          // the new file starts with the old contents
	OldSums manifest.Sums // of the expected file, if it is to be kept
	OldMode fs.FileMode   // likewise

	New       string // the version of the new file, once it is known
	Installed bool   // the new file got this path

	changed posix.Time // see File; known only to the process that has prepared the step
	wasFree bool       // this process has prepared the step, and found nothing at its path
	done    bool       // in this process
}

// dirStep is a directory that a transaction changes or passes through.
type dirStep struct {
	Path    string
	Create  bool
	Remove  bool
	Listed  bool   // the caller has given its attributes
	Changes bool   // it gains or loses entries
	Slot    string // where it has been built with its contents, if it is new
	isNew   bool   // see Dir

	Existed           bool
	Old, New          attrs
	SetMode, SetMtime bool
}

type attrs struct {
	Mode  fs.FileMode
	Mtime posix.Time
	Size  int64
}

// patch changes a file of a directory in place.
type patch struct {
	Version   string // before the patch
	OldSize   int64
	OldPages  map[int64]uint32 // the checksums of the pages that it overwrites, by offset
	Sample    extent           // old bytes that it does not overwrite; see takeSample
	SampleSum uint32
	New       attrs
	Sums      manifest.Sums // of the result
	Extents   []extent
	Linked    []int // the steps whose slots are links to the file, or nil if it is patched through its name
	HasCopy   bool  // the slot has all the new contents

	growth int64 // an estimate of the space that it needs, in bytes
}

// extent is a range of a file, in bytes, and where to read its contents.
type extent struct {
	Off, Len  int64
	Source    string // relative to the top
	SourceOff int64
}

func (x extent) end() int64 { return x.Off + x.Len }

// clip returns the part of x within [from, to). Its length is not positive if there is none.
func (x extent) clip(from, to int64) extent {
	from = max(from, x.Off)
	return extent{Off: from, Len: min(to, x.end()) - from, Source: x.Source, SourceOff: x.SourceOff + from - x.Off}
}

// subtract returns the parts of x that are in none of others, which are ascending and disjoint.
func (x extent) subtract(others []extent) (rest []extent) {
	for _, other := range others {
		if before := x.clip(0, other.Off); before.Len > 0 {
			rest = append(rest, before)
		}
		x = x.clip(other.end(), x.end())
	}

	if x.Len > 0 {
		rest = append(rest, x)
	}
	return rest
}

const formatLine = "benchfs publish 3\n"

var (
	castagnoli = crc32.MakeTable(crc32.Castagnoli)
	errCorrupt = manifest.ErrCorrupt
)

func encode(value any) ([]byte, error) { return manifest.Marshal(formatLine, value) }

func decode(data []byte, value any) error {
	if err := manifest.Unmarshal(formatLine, data, value); err != nil {
		return err
	}

	if r, ok := value.(*record); ok && !r.isValid() {
		return errCorrupt
	}
	return nil
}

// save writes a file of the work area atomically and durably.
func save(ctx context.Context, b backend, name string, value any) error {
	data, err := encode(value)
	if err != nil {
		return err
	}

	return b.write(ctx, name, data)
}

// load reads what save has written, and reports whether the file exists.
func load(ctx context.Context, b backend, name string, value any) (bool, error) {
	data, err := readFile(ctx, b, name)
	if err != nil || len(data) == 0 {
		return false, err
	}

	if err := decode(data, value); err != nil {
		return false, fmt.Errorf("%s is %w; move %s away to accept the destination as it is", name, err, store.WorkDir)
	}
	return true, nil
}

// isValid reports whether applying r stays within the destination and within r's own lists.
func (r *record) isValid() bool {
	dirs := map[string]bool{}
	for _, d := range r.Dirs {
		if d.Path == "." && d.Remove || d.Path != "." && !(isPublic(d.Path) && dirs[path.Dir(d.Path)]) ||
			d.Slot != "" && !isLocal(d.Slot) {
			return false
		}
		dirs[d.Path] = true
	}

	for _, s := range r.Steps {
		if !isPublic(s.Path) || !dirs[path.Dir(s.Path)] || s.Slot != "" && !isLocal(s.Slot) ||
			s.Object != nil && !areValid(s.Object.Parts) {
			return false
		}
	}

	isOutside := func(i int) bool { return i < 0 || i >= len(r.Steps) }
	for _, s := range r.Steps {
		if p := s.Patch; p != nil && (slices.ContainsFunc(p.Linked, isOutside) || !areValid(p.Extents)) {
			return false
		}
	}

	for _, name := range r.Consumed {
		if !isFlat(name) {
			return false
		}
	}
	return keepPattern.MatchString(r.Survivors) && keepPattern.MatchString(r.Keep)
}

func areValid(extents []extent) bool {
	for _, x := range extents {
		if !isLocal(x.Source) || min(x.Off, x.Len, x.SourceOff, x.end()) < 0 {
			return false
		}
	}
	return true
}

// isLocal reports whether name is a clean path below some directory.
func isLocal(name string) bool {
	for part := range strings.SplitSeq(name, "/") {
		if !isFlat(part) {
			return false
		}
	}
	return true
}

func isFlat(name string) bool {
	return name != "" && name != "." && name != ".." && !strings.ContainsAny(name, "/\x00")
}

// isPublic reports whether name is below the top and outside the work area.
func isPublic(name string) bool { return isLocal(name) && !isInArea(name+"/") }
