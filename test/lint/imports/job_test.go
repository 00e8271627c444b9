package imports

import (
	"slices"
	"strings"
	"testing"
)

// copyPackages lists the packages of internal/job that move data, each with those directly below it. It may import
// these and all that they may import, and no other package of internal/job. Tests are exempt.
var copyPackages = map[string][]string{
	"filetree":      nil,
	"manifest":      nil,
	"store":         {"manifest", "filetree"},
	"store/dir":     {"store"},
	"store/s3":      {"store"},
	"store/access":  {"store/dir", "store/s3"},
	"links":         {"store"},
	"transfer":      {"links", "store/access"},
	"mirror":        {"transfer"},
	"stage":         {"transfer"},
	"attach/spool":  nil,
	"attach/pace":   nil,
	"attach":        {"attach/pace", "stage", "attach/spool"},
	"drain/publish": {"drain/plan", "store/access"},
	"drain/timing":  nil,
	"drain/space":   nil,
	"drain/plan":    {"store", "drain/space"},
	"drain/release": {"drain/publish", "stage"},
	"drain/round":   {"drain/release"},
	"drain":         {"drain/timing", "drain/round", "drain/space"},
}

func isAbove(pkg, dep string) bool {
	return slices.ContainsFunc(copyPackages[pkg], func(next string) bool { return next == dep || isAbove(next, dep) })
}

func TestOrderOfCopyPackages(t *testing.T) {
	const prefix = module + "internal/job/"
	args := []string{"-f", `{{.ImportPath}} {{join .Imports " "}}`}
	for pkg := range copyPackages {
		args = append(args, prefix+pkg)
	}

	for _, line := range golist(t, args...) {
		pkg, imports, _ := strings.Cut(strings.TrimPrefix(line, prefix), " ")
		for name := range strings.FieldsSeq(imports) {
			if dep, isInJob := strings.CutPrefix(name, prefix); isInJob && !isAbove(pkg, dep) {
				t.Errorf("%s imports %s, which is not below it; see docs/contributing/architecture.md", pkg, dep)
			}
		}
	}
}
