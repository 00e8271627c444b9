package manifest

import (
	"io/fs"
	"slices"
)

// Differences has the paths for which a manifest cannot vouch, each list sorted.
//
// Nothing tells the user's edit from the losses of a careless copy, or from a late write of a job that was suspended.
// So a job accepts each difference, and names it.
type Differences struct {
	Contents   []string // files that may have other contents than were recorded
	Attributes []string // files and directories with another type, other permissions, or other hard links
	Unverified []string // further files whose reads cannot be verified, since they have no checksums
	Added      []string // files that were not recorded
}

// Compare returns how the entries that a job has restored differ from m. For the entries that are gone, see
// [Manifest.ListUnlisted].
func (m Manifest) Compare(restored Manifest) (d Differences) {
	isSplit := m.findSplitGroups(restored)
	isMerged := restored.findSplitGroups(m)
	for name, now := range restored {
		old, isRecorded := m[name]
		if !isRecorded {
			if !now.Mode.IsDir() {
				d.Added = append(d.Added, name)
			}
			continue
		}

		// A restore drops these bits on purpose, if they would grant the rights of another user or group.
		const ignored = fs.ModeSetuid | fs.ModeSetgid
		if now.Mode&^ignored != old.Mode&^ignored || isSplit[old.LinkGroup] || isMerged[now.LinkGroup] {
			d.Attributes = append(d.Attributes, name)
		}

		switch {
		case mayDiffer(old, now):
			d.Contents = append(d.Contents, name)
		case now.Mode.IsRegular() && now.Size > 0 && now.Sums == "":
			d.Unverified = append(d.Unverified, name)
		}
	}

	slices.Sort(d.Contents)
	slices.Sort(d.Attributes)
	slices.Sort(d.Unverified)
	slices.Sort(d.Added)
	return d
}

// mayDiffer reports whether two entries of the same type may have different contents.
func mayDiffer(old, now Entry) bool {
	switch {
	case old.Mode.Type() != now.Mode.Type(), old.Version == now.Version:
		return false
	case !now.Mode.IsRegular():
		return old.Target != now.Target
	case now.Size == 0:
		return old.Size != 0
	}
	return now.Sums == "" || now.Sums != old.Sums
}

// findSplitGroups returns the link groups of m whose names do not lead to one file in other. A group that has merely
// lost names is not among them.
func (m Manifest) findSplitGroups(other Manifest) map[string]bool {
	isSplit := map[string]bool{}
	newGroups := map[string]string{} // by the old group
	for name, old := range m {
		now, exists := other[name]
		if !exists || old.LinkGroup == "" {
			continue
		}

		if first, hasFirst := newGroups[old.LinkGroup]; hasFirst && (first == "" || first != now.LinkGroup) {
			isSplit[old.LinkGroup] = true
		}
		newGroups[old.LinkGroup] = now.LinkGroup
	}
	return isSplit
}
