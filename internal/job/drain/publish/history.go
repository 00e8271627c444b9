package publish

import (
	"cmp"
	"io/fs"
	"maps"
	"path"
	"slices"
)

// history folds kept transactions into the difference between the state before the first and after the last. Only the
// first change of a path or byte matters, so a set does not grow while a job rewrites the same files. It does no I/O.
type history struct {
	set  string
	last string // the id of the latest transaction

	files    map[string]*original // by their path before the first transaction
	patched  map[string]*original // those that are still at the destination, by their present path
	versions map[string]string    // after the last transaction
	dirs     map[string]dirStep   // as first seen
}

// original tells how to bring back a file.
type original struct {
	base    Name        // with no path if there was no file
	mode    fs.FileMode // of base, when it was kept
	size    int64       // of base, if that is a conflict name
	attrs   *attrs      // nil unless base has been patched since
	extents []extent    // of reverse patches, ascending and disjoint
	lastID  string      // of the last transaction that expected to find this file at the destination
}

func newHistory(set string) *history {
	return &history{
		set:      set,
		files:    map[string]*original{},
		patched:  map[string]*original{},
		versions: map[string]string{},
		dirs:     map[string]dirStep{},
	}
}

// needsFile reports whether an undo needs the file that is now at a path.
func (h *history) needsFile(name string) bool { return h.files[name] == nil || h.patched[name] != nil }

// needsRanges is needsFile for some ranges of the file.
func (h *history) needsRanges(name string, ranges []extent) bool {
	if o := h.patched[name]; o != nil {
		return len(o.findMissing(ranges)) > 0
	}
	return h.needsFile(name)
}

func (o *original) findMissing(ranges []extent) (missing []extent) {
	for _, x := range ranges {
		missing = append(missing, x.clip(0, o.attrs.Size).subtract(o.extents)...)
	}
	return missing
}

// add appends a transaction that is kept in dir. pinned tells for which of its patches dir has a link to the result.
func (h *history) add(id, dir string, r *record, pinned map[int]bool) {
	h.last = id
	recopies := slices.Sorted(slices.Values(r.Recopies))
	for _, d := range r.Dirs {
		if _, seen := h.dirs[d.Path]; !seen && (d.Existed || d.Create && !isInTrees(d.Path, recopies)) {
			h.dirs[d.Path] = d
		}
	}

	patches := map[int]int{}
	for k, p := range r.Patches {
		if p.Applied {
			patches[p.From] = k
		}
	}

	// The steps are simultaneous, so a file that one of them renames must not be found by the step of its new name.
	moved := map[string]*original{}
	for i, s := range r.Steps {
		k, isPatched := patches[i]
		if !isPatched && (s.Stays || !s.Remove && !s.Installed && s.Kept == None) {
			continue
		}

		// A recopy is no change. If the path has changed before, though, the undo must expect its new version.
		if h.files[s.Path] == nil && s.Old == None && isInTrees(s.Path, recopies) {
			continue
		}

		h.versions[s.Path] = s.New
		o := h.patched[s.Path]
		delete(h.patched, s.Path)

		if h.files[s.Path] == nil {
			o = &original{base: Name{Version: s.Kept}, mode: s.KeptMode}
			h.files[s.Path] = o
		}

		if o != nil {
			o.lastID = id
		}

		// If a patched file has changed outside these transactions, o keeps a version that will not be found. So no
		// undo applies reverse patches to other contents.
		switch {
		case o == nil:
		case isPatched && (o.attrs == nil || o.base.Version == r.Patches[k].Version):
			p := r.Patches[k]
			o.addReverse(p, dir+"/"+formatIndexed(reverseKind, k))
			o.base = Name{Path: r.Steps[p.To].Path, Version: r.Steps[p.To].New}
			if pinned[k] {
				o.base.Path = dir + "/" + formatIndexed(pinKind, k)
			} else {
				moved[o.base.Path] = o
			}
		case s.Kept != None:
			o.base.Path = dir + "/" + formatIndexed(oldKind, i)
		}
	}
	maps.Copy(h.patched, moved)
}

// isInTrees reports whether name or one of its ancestors is among tops, which are sorted.
func isInTrees(name string, tops []string) bool {
	for ; name != path.Dir(name); name = path.Dir(name) {
		if _, found := slices.BinarySearch(tops, name); found {
			return true
		}
	}
	return false
}

func (o *original) addReverse(p patchStep, file string) {
	if o.attrs == nil {
		o.attrs = &p.Old
	}

	for _, x := range o.findMissing(p.Saved) {
		o.extents = append(o.extents, extent{Off: x.Off, Len: x.Len, Source: file, SourceOff: x.Off})
	}
	sortExtents(o.extents)
}

func sortExtents(extents []extent) {
	slices.SortFunc(extents, func(a, b extent) int { return cmp.Compare(a.Off, b.Off) })
}

// reclaim makes the way back rename a file from its conflict name to name, and reports whether that fits the rest.
// displaced is what the destination has under that conflict name, if anything.
func (h *history) reclaim(name, conflict string, displaced *entry) bool {
	if h.dirs[name].Existed || !h.dirs[path.Dir(name)].Existed {
		return false
	}

	// A later transaction, such as an undo, may have taken the file from its conflict name and kept it. That name did
	// not exist in the first state, so the file must not go back there.
	if later := h.files[conflict]; later != nil {
		if later.base.Path == "" || later.attrs != nil {
			return false
		}
		h.files[name] = later
		h.files[conflict] = &original{}
		return true
	}

	if !displaced.isFile() {
		return false
	}

	base := Name{Path: displaced.Path, Version: displaced.version}
	h.files[name] = &original{base: base, mode: displaced.Mode, size: displaced.Size}
	h.files[base.Path] = &original{}
	h.versions[base.Path] = base.Version
	return true
}

// reverse returns the changes that lead back to the first state.
func (h *history) reverse() (sources []*source, dirs []Dir, removals []Name) {
	for _, path := range slices.Sorted(maps.Keys(h.files)) {
		o := h.files[path]
		name := Name{Path: path, Version: h.versions[path]}
		if o.base.Path == "" {
			if name.Version != None {
				removals = append(removals, name)
			}
			continue
		}

		s := &source{File: File{Names: []Name{name}, Base: o.base}, from: o.base.Path, extents: o.extents}
		s.Mode = o.mode
		s.Size = o.size
		s.verbatim = o.attrs == nil
		if !s.verbatim {
			s.Mode = o.attrs.Mode
			s.Mtime = o.attrs.Mtime
			s.Size = o.attrs.Size
		}
		sources = append(sources, s)
	}

	for path, d := range h.dirs {
		if d.Existed {
			dirs = append(dirs, Dir{Path: path, Mode: d.Old.Mode, Mtime: d.Old.Mtime})
		} else {
			removals = append(removals, Name{Path: path, Version: Directory})
		}
	}
	return sources, dirs, removals
}
