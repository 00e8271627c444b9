package manifest

import (
	"io/fs"
	"path"
	"slices"
)

// Reconcile returns what a job is to see of a file or directory. found is what a file system shows for it now, and old
// is its entry in the manifest, or the zero value. Whatever has changed since old was made is the user's doing, and
// prevails. The rest comes from old, since the file system may have been unable to keep it.
func Reconcile(old, found Entry) Entry {
	e := found
	e.StoredMode = found.Mode
	e.StoredLinked = found.LinkGroup != ""
	if old.Path == "" || old.Mode.Type() != found.Mode.Type() {
		return e
	}

	// A file with another version may have any contents, so its checksums no longer apply. A directory gets a new
	// version with each new entry, and is still the same directory.
	isUnchanged := old.Version == found.Version
	if (isUnchanged || found.Mode.IsDir()) && old.StoredMode == found.Mode {
		e.Mode = old.Mode
	}
	if !isUnchanged {
		return e
	}

	// Anyone who can replace a file can imitate its version. That must not yield a program with this user's rights.
	if !found.Mode.IsDir() {
		e.Mode &^= (fs.ModeSetuid | fs.ModeSetgid) &^ found.Mode
	}
	e.Mtime = old.Mtime
	e.Sums = old.Sums
	if !old.StoredLinked && !e.StoredLinked {
		e.LinkGroup = old.LinkGroup
	}
	return e
}

// NoMarker is the version of a directory on an S3 server that refuses directory markers.
const NoMarker = "no marker"

// ListUnlisted takes a function that tells which paths the storage shows, and explains the other entries of m. hidden
// has the directories that exist although the storage cannot show them, parents first. missing has the files and the
// empty directories that have been removed, sorted.
func (m Manifest) ListUnlisted(isListed func(path string) bool) (hidden, missing []string) {
	hasEntries := map[string]bool{}
	for name := range m {
		hasEntries[path.Dir(name)] = true
	}

	// A directory that the storage should show is gone, and has taken the empty ones below it along.
	isGone := map[string]bool{}
	for name, e := range m {
		switch {
		case isListed(name):
			continue
		case e.Version == NoMarker:
			hidden = append(hidden, name)
			continue
		case !hasEntries[name]:
			missing = append(missing, name)
		}
		for ; name != "." && !isGone[name] && !isListed(name); name = path.Dir(name) {
			isGone[name] = true
		}
	}

	slices.Sort(missing)
	slices.Sort(hidden)
	return slices.DeleteFunc(hidden, func(name string) bool {
		isGone[name] = isGone[name] || isGone[path.Dir(name)]
		return isGone[name]
	}), missing
}
