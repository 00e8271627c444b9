package config

import (
	"slices"
	"strings"
)

func isSection(known []key, name string) bool {
	return slices.ContainsFunc(known, func(k key) bool { return k.section == name })
}

// describeUnknown returns the error text for an unknown key, or for an unknown section if name is
// empty, with a suggestion if there is a close match.
func describeUnknown(known []key, section, name string) string {
	given := name
	msg := "unknown key"
	if name == "" {
		given = section
		msg = "unknown section"
	}

	// A correct name in the wrong place comes first, since that is certain, and a similar spelling is a guess.
	if isSection(known, given) {
		return "is a section, written [" + given + "]"
	}
	var options []string
	for _, k := range known {
		if k.name == given {
			return "belongs in section [" + k.section + "]"
		}
		if name == "" {
			options = append(options, k.section)
		} else if k.section == section {
			options = append(options, k.name)
		}
	}
	if len(options) == 0 {
		return msg
	}

	// A name without its first word, such as "level" for "log_level", is many edits away but clearly meant.
	// Otherwise the tolerance grows with the length, because a far-fetched suggestion would mislead.
	best := slices.MinFunc(options, func(a, b string) int { return editDistance(given, a) - editDistance(given, b) })
	if i := slices.IndexFunc(options, func(o string) bool { return strings.HasSuffix(o, "_"+given) }); i >= 0 {
		best = options[i]
	} else if editDistance(given, best) > 1+len(given)/4 {
		return msg
	}
	return msg + "; did you mean " + best + "?"
}

// suggestEnvVar returns the variable that BENCHFS_name is probably a typo of, or "". Other names
// are not errors, because clients and tools share the prefix.
func suggestEnvVar(known []key, name string) string {
	for _, k := range known {
		if editDistance(name, strings.TrimPrefix(k.envVar(), "BENCHFS_")) <= len(name)/5 {
			return k.envVar()
		}
	}
	return ""
}

// editDistance returns the Levenshtein distance between a and b.
func editDistance(a, b string) int {
	row := make([]int, len(b)+1)
	for j := range row {
		row[j] = j
	}
	for i := range len(a) {
		diagonal := row[0]
		row[0] = i + 1
		for j := range len(b) {
			change := diagonal
			if a[i] != b[j] {
				change++
			}
			diagonal = row[j+1]
			row[j+1] = min(change, row[j]+1, diagonal+1)
		}
	}
	return row[len(b)]
}
