package syncstate

import (
	"path"
	"slices"
	"sync"

	"github.com/cespare/xxhash/v2"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// State is [manifest.State].
type State = manifest.State

// HashState is [manifest.HashState].
func HashState(a *posix.Attr) State { return manifest.HashState(a) }

// Record says that a file in BenchFS and an external one were equal. That of a directory says only that it was copied.
type Record struct {
	Ours State // 0 for a directory

	internal uint64 // hash of the path in BenchFS
	theirs   uint64 // hash of the external file's version
}

// HasVersion reports whether the external file had this version.
func (r Record) HasVersion(version string) bool { return r.theirs == xxhash.Sum64String(version) }

// excludedPrefix precedes the external path in the record of something that a stage-in has left out.
const excludedPrefix = "excluded:"

// MergeBase is the set of records that applies to a directory in BenchFS. Internal paths are clean and absolute. So are
// external ones, or they are S3 URLs after [path.Clean]. It is safe for concurrent use.
type MergeBase struct {
	parent  *MergeBase            // that of a directory further up, or nil
	records map[uint64][]Record   // as loaded, by external path, oldest first
	states  func() map[State]bool // indexed on first use

	mu  sync.Mutex
	log log
}

// Load returns the merge base of dir, which takes precedence over parent. If dir has none and parent is not nil, it
// returns parent.
func Load(fsys FS, dir string, parent *MergeBase) (*MergeBase, error) {
	b := &MergeBase{parent: parent, records: map[uint64][]Record{}, log: log{dir: dir}}
	b.states = sync.OnceValue(b.indexStates)
	err := b.log.read(fsys, func(r row) {
		b.records[r[0]] = append(b.records[r[0]], Record{internal: r[1], theirs: r[2], Ours: State(r[3])})
	})
	if err != nil {
		return nil, err
	}

	if len(b.records) == 0 && parent != nil {
		return parent, nil
	}
	return b, nil
}

// LoadWithAncestors returns the combined merge bases of dir and of the directories above it.
func LoadWithAncestors(fsys FS, dir string) (*MergeBase, error) {
	if dir == path.Dir(dir) {
		return Load(fsys, dir, nil)
	}

	parent, err := LoadWithAncestors(fsys, path.Dir(dir))
	if err != nil {
		return nil, err
	}
	return Load(fsys, dir, parent)
}

// Find returns the latest record of a pair of paths, or else of the external one.
func (b *MergeBase) Find(external, internal string) (latest Record, ok bool) {
	externalHash := xxhash.Sum64String(external)
	internalHash := xxhash.Sum64String(internal)
	for ; b != nil; b = b.parent {
		for _, r := range slices.Backward(b.records[externalHash]) {
			if r.internal == internalHash {
				return r, true
			}
			if !ok {
				latest = r
				ok = true
			}
		}
	}
	return latest, ok
}

// HasState reports whether a file has been recorded in this state, under any path.
func (b *MergeBase) HasState(s State) bool {
	return b != nil && (b.states()[s] || b.parent.HasState(s))
}

func (b *MergeBase) indexStates() map[State]bool {
	states := map[State]bool{}
	for _, records := range b.records {
		for _, r := range records {
			states[r.Ours] = true
		}
	}
	return states
}

// Covers reports whether an external directory is within what was staged in.
func (b *MergeBase) Covers(dir string) bool {
	for ; ; dir = path.Dir(dir) {
		if _, ok := b.Find(dir, ""); ok {
			return true
		}
		if _, ok := b.Find(excludedPrefix+dir, ""); ok || dir == path.Dir(dir) {
			return false
		}
	}
}

// AddFile records that the external file with this version equals the internal one in this state. Like the other
// additions, it takes effect when the merge base has been saved and loaded again.
func (b *MergeBase) AddFile(external, internal, version string, ours State) {
	r := Record{Ours: ours, internal: xxhash.Sum64String(internal), theirs: xxhash.Sum64String(version)}
	if old, _ := b.Find(external, internal); old == r {
		return
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	b.log.add(row{xxhash.Sum64String(external), r.internal, r.theirs, uint64(r.Ours)})
}

// AddDir records that a directory was copied.
func (b *MergeBase) AddDir(external, internal string) { b.AddFile(external, internal, "", 0) }

// AddExclusion records that a stage-in has left out an external directory. The results of an earlier job in it would
// otherwise look like files that their owner has added since.
func (b *MergeBase) AddExclusion(external string) { b.AddDir(excludedPrefix+external, "") }

// Save stores the additions. See [IsPermanent] for its errors.
func (b *MergeBase) Save(fsys FS) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.log.save(fsys)
}
