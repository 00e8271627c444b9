package manifest

import "slices"

// Differences has the paths for which a manifest cannot vouch, each list sorted.
//
// Nothing tells the user's edit from the damage of a careless copy, or from a late write of a job that was suspended.
// So a job accepts each difference, and names it.
type Differences struct {
	Changed    []string // files that may have other contents than were recorded
	Altered    []string // files and directories with another type, other permissions, or fewer hard links
	Unverified []string // further files whose reads cannot be verified, since they have no checksums
}

// Compare returns how the entries that a job has restored differ from m. For the entries that are gone, see
// [Manifest.ListUnlisted].
func (m Manifest) Compare(restored Manifest) (d Differences) {
	isSplit := m.findSplitGroups(restored)
	for name, now := range restored {
		old, isRecorded := m[name]
		if isRecorded && (now.Mode != old.Mode || isSplit[old.LinkGroup]) {
			d.Altered = append(d.Altered, name)
		}

		switch {
		case isRecorded && mayDiffer(old, now):
			d.Changed = append(d.Changed, name)
		case now.Mode.IsRegular() && now.Size > 0 && now.Sums == "":
			d.Unverified = append(d.Unverified, name)
		}
	}

	slices.Sort(d.Changed)
	slices.Sort(d.Altered)
	slices.Sort(d.Unverified)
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

// findSplitGroups returns the link groups of m whose names no longer lead to one file. A group that has merely lost
// names is not among them.
func (m Manifest) findSplitGroups(restored Manifest) map[string]bool {
	isSplit := map[string]bool{}
	newGroups := map[string]string{} // by the old group
	for name, old := range m {
		now, exists := restored[name]
		if !exists || old.LinkGroup == "" {
			continue
		}

		if other, hasOther := newGroups[old.LinkGroup]; hasOther && (other == "" || other != now.LinkGroup) {
			isSplit[old.LinkGroup] = true
		}
		newGroups[old.LinkGroup] = now.LinkGroup
	}
	return isSplit
}
