package oldstage

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"path"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"syscall"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// record says that a file in BenchFS and an external one were equal. All its fields are hashes.
type record struct {
	external, internal uint64 // the paths
	theirs, ours       uint64 // the states of the external and of the internal file; a directory has its inode and 0
}

const recordBytes = 32

// removedState is record.ours once a drain has removed the external file.
const removedState = 1

// incompletePath precedes the internal path, in place of the external one, in the record of a file that was cut short.
const incompletePath = "incomplete:"

// excludedPath precedes the external path in the record of something that stage-in has left out.
const excludedPath = "excluded:"

func newRecord(external, internal string, theirs, ours entry) record {
	r := record{external: xxhash.Sum64String(external), internal: xxhash.Sum64String(internal)}
	if r.theirs = uint64(ours.id.ino); !ours.Mode.IsDir() {
		r.theirs, r.ours = xxhash.Sum64String(theirs.Version), hashState(ours)
	}
	return r
}

// hashState identifies the contents and attributes of a file in BenchFS. Unlike the ctime, it ignores new hard links.
func hashState(e entry) uint64 {
	return xxhash.Sum64(fmt.Append(nil, e.id.ino, e.history.dataVersion, e.Size, int64(e.Mtime), uint32(e.fullMode)))
}

// baseline is the common ancestor in the three-way comparison of stage-out. It is a log of records in the extended
// attributes of a directory in BenchFS, so it survives whatever the namespace survives, and the job does not see it.
type baseline struct {
	dir      string
	parent   *baseline              // that of a directory further up, or nil
	records  map[uint64][]record    // as loaded, by external path, oldest first
	segments int                    // attributes known to exist
	states   func() map[uint64]bool // the values of record.ours, indexed on first use

	hasRemoved atomic.Bool // since the last refresh, so that a known record may have to be repeated

	mu      sync.Mutex
	unsaved []byte   // guarded by mu, like the fields below
	added   []record // since the last refresh; only if reused is set
	reused  bool     // by the passes of a drain
	tail    []byte   // the last segment, if this process has written it
}

func segmentName(i int) string { return posix.XattrBaselinePrefix + strconv.Itoa(i) }

// loadBaseline returns the baseline of dir, or parent if that is not nil and dir has none.
func loadBaseline(fsys filetree.FS, dir string, parent *baseline) (*baseline, error) {
	b := &baseline{dir: dir, parent: parent, records: map[uint64][]record{}}
	b.states = sync.OnceValue(b.indexStates)
	for ; ; b.segments++ {
		data, err := fsys.Getxattr(dir, segmentName(b.segments))
		if errors.Is(err, syscall.ENODATA) || errors.Is(err, errors.ErrUnsupported) || isUnresolvable(err) {
			break
		} else if err != nil {
			return nil, err
		}
		for get := binary.LittleEndian.Uint64; len(data) >= recordBytes; data = data[recordBytes:] {
			r := record{get(data), get(data[8:]), get(data[16:]), get(data[24:])}
			b.records[r.external] = append(b.records[r.external], r)
		}
	}
	if b.segments == 0 && parent != nil {
		return parent, nil
	}
	return b, nil
}

// loadBaselines returns the baselines of dir and of its ancestors.
func loadBaselines(fsys filetree.FS, dir string) (b *baseline, err error) {
	if parent := path.Dir(dir); parent != dir {
		if b, err = loadBaselines(fsys, parent); err != nil {
			return nil, err
		}
	}
	return loadBaseline(fsys, dir, b)
}

// find returns the latest record of a pair of paths, or else of the external one.
func (b *baseline) find(external, internal string) (r record, ok bool) {
	return b.findHashed(xxhash.Sum64String(external), xxhash.Sum64String(internal))
}

// findPair returns the latest record of a pair of paths, or the zero value.
func (b *baseline) findPair(external, internal string) (record, bool) {
	if r, ok := b.find(external, internal); ok && r.internal == xxhash.Sum64String(internal) {
		return r, true
	}
	return record{}, false
}

func (b *baseline) findHashed(external, internal uint64) (latest record, ok bool) {
	for ; b != nil; b = b.parent {
		for _, r := range slices.Backward(b.records[external]) {
			if r.internal == internal {
				return r, r.ours != removedState
			} else if !ok && r.ours != removedState {
				latest, ok = r, true
			}
		}
	}
	return latest, ok
}

// hasState reports whether e has been recorded in its present state, under any path.
func (b *baseline) hasState(e entry) bool {
	return b != nil && (b.states()[hashState(e)] || b.parent.hasState(e))
}

func (b *baseline) indexStates() map[uint64]bool {
	states := map[uint64]bool{}
	for _, records := range b.records {
		for _, r := range records {
			states[r.ours] = true
		}
	}
	return states
}

// covers reports whether an external directory is within what was staged in.
func (b *baseline) covers(dir string) bool {
	for last := ""; dir != last; dir, last = path.Dir(dir), dir {
		if _, ok := b.find(dir, ""); ok {
			return true
		} else if _, ok := b.find(excludedPath+dir, ""); ok {
			return false
		}
	}
	return false
}

// add takes effect when the baseline has been saved and loaded again, or refreshed.
func (b *baseline) add(r record) {
	if old, _ := b.findHashed(r.external, r.internal); old == r && !b.hasRemoved.Load() {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if r.ours == removedState {
		b.hasRemoved.Store(true)
	}
	if b.reused {
		b.added = append(b.added, r)
	}
	for _, field := range []uint64{r.external, r.internal, r.theirs, r.ours} {
		b.unsaved = binary.LittleEndian.AppendUint64(b.unsaved, field)
	}
}

// refresh must not run concurrently with any other method.
func (b *baseline) refresh() {
	for _, r := range b.added {
		others := slices.DeleteFunc(b.records[r.external], func(old record) bool { return old.internal == r.internal })
		if b.records[r.external] = append(others, r); r.ours == removedState && len(others) == 0 {
			delete(b.records, r.external)
		}
	}
	b.added = nil
	b.hasRemoved.Store(false)
}

// save appends to the log, which other transfers may extend at the same time.
func (b *baseline) save(fsys filetree.FS) error {
	const xattrCreate = 1
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.tail) > 0 && len(b.unsaved) > 0 && len(b.tail)+len(b.unsaved) <= posix.XattrSizeMax { // segments are few
		grown := slices.Concat(b.tail, b.unsaved)
		if err := fsys.Setxattr(b.dir, segmentName(b.segments-1), grown, 0); err != nil {
			return err
		}
		b.tail, b.unsaved = grown, nil
	}
	for ; len(b.unsaved) > 0; b.segments++ {
		n := min(len(b.unsaved), posix.XattrSizeMax)
		b.tail = nil
		if err := fsys.Setxattr(b.dir, segmentName(b.segments), b.unsaved[:n], xattrCreate); err == nil {
			b.tail, b.unsaved = b.unsaved[:n], b.unsaved[n:]
		} else if !errors.Is(err, fs.ErrExist) {
			return err
		}
	}
	return nil
}

// saveBaseline warns of any failure. It also returns those that another attempt may overcome.
func (t *transfer) saveBaseline(fsys filetree.FS, b *baseline) error {
	err := b.save(fsys)
	if err == nil {
		return nil
	}
	t.update(func(p *Progress) { p.BaselineError = describeError(err) })
	if errors.Is(err, fs.ErrPermission) || errors.Is(err, errors.ErrUnsupported) || errors.Is(err, syscall.ENOSPC) {
		return nil
	}
	return fmt.Errorf("record what was copied: %w", err)
}

// locator gives the paths of a route's entries as records have them.
type locator struct {
	externalTop, internalTop string
	spelledTop               string // externalTop before its symlinks were resolved
}

func newLocator(r route) locator {
	spelled := path.Clean(string(r.External))
	if r.isS3() {
		return locator{spelled, string(r.Path), spelled}
	}
	return locator{filetree.RealPath(string(r.External)), string(r.Path), spelled}
}

func (l locator) locate(e entry) (external, internal string) {
	return path.Join(l.externalTop, e.path()), path.Join(l.internalTop, e.path())
}

// intake builds the baseline of a stage-in.
type intake struct {
	locator
	links *linkResolver // of the source; nil for S3
	base  *baseline
	seen  sync.Map // sourceState by path, for the files that have not failed
}

type sourceState struct {
	version string
	size    int64
}

// recordFiles adds the files of a directory, all of which have been copied to dst or have failed.
func (in *intake) recordFiles(ctx context.Context, dst source, dir entry) error {
	return dst.list(ctx, dir.path(), func(page []entry) {
		for _, e := range page {
			value, _ := in.seen.LoadAndDelete(e.Path)
			if s, ok := value.(sourceState); ok && (s.size == e.Size || e.isSymlink()) {
				in.record(entry{Version: s.version}, e)
			}
		}
	})
}

// record adds an entry. Behind a symlink that was followed, it has two external paths, and stage-out may use either.
func (in *intake) record(theirs, ours entry) {
	external, internal := in.locate(ours)
	in.base.add(newRecord(external, internal, theirs, ours))
	if in.links == nil {
		return
	}
	dir, name := external, ""
	if !ours.Mode.IsDir() {
		dir, name = path.Dir(external), path.Base(external)
	}
	if resolved, err := in.links.resolveDir(dir); err == nil && resolved != dir {
		in.base.add(newRecord(path.Join(resolved, name), internal, theirs, ours))
	}
	if ours.Path == "." && in.spelledTop != external { // if a link on the way is redirected, all files there are new
		in.base.add(newRecord(in.spelledTop, internal, theirs, ours))
	}
}

// recordExclusions keeps the results of an earlier job in an excluded destination from looking like new files.
func (in *intake) recordExclusions(names []rawString) {
	for _, name := range names {
		in.base.add(record{external: xxhash.Sum64String(excludedPath + string(name))})
	}
}
