package main

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"testing/fstest"
)

func TestFiguresAreCurrent(t *testing.T) {
	stale, err := findStale(os.DirFS("../../.."))
	if err != nil {
		t.Fatal(err)
	}
	for name := range stale {
		t.Errorf("%s is stale: run 'make generate WHAT=figures'", name)
	}
}

func TestFindStale(t *testing.T) {
	const document = "<!-- figures: peers-mean r.txt -->\n9.99\n<!-- /figures -->\n"
	const result = `
New seeds: 1
Medians ± half the range
row   unit  benchfs-1  moosefs-1  juicefs-1  benchfs-3  moosefs-3
won   IOPS  8,000 ±3%  1,000      FAILED     1          1
lost  s     4          3          2          1          1`
	for _, tt := range []struct{ document, result, want string }{
		{document, result, "was **2.00** times"}, // the ratios are 8 and 0.5
		{document, strings.Replace(result, "juicefs-1", "local", 1) + "\n\nSKIPPED juicefs-1", "as MooseFS with one"},
		{document, strings.Replace(result, "8,000", "FAILED", 1), "nothing to compare"},
		{strings.Replace(document, "/figures", "", 1) + document, result, "has no end"},
		{strings.Replace(document, "r.txt", "gone.txt", 1), result, "gone.txt"},
		{document, strings.Replace(result, "range", "range; seeds", 1) + "\nprobe.a  s  1  -", "was **2.00** times"},
		{document, strings.Replace(result, "New", "Chosen", 1), "new seeds"},
		{"", result, "no document uses"},
	} {
		root := fstest.MapFS{"a.md": {Data: []byte(tt.document)}, resultsDir + "r.txt": {Data: []byte(tt.result)}}
		if got := fmt.Sprint(findStale(root)); !strings.Contains(got, tt.want) {
			t.Errorf("got %s, want %q", got, tt.want)
		}
	}
}

func TestFormatPrograms(t *testing.T) {
	const result = `
New seeds: 1
Real programs: seconds, and BenchFS's ratios
row         benchfs-1  per
real.untar  1.26       row group
Speed against moosefs-1: geometric mean 1.25

Targets`
	const want = `| row | benchfs-1 | per |
|---|--:|--:|
| real.untar | 1.26 | row group |

Speed against moosefs-1: geometric mean 1.25 (link).
`
	if got, err := formatPrograms(result, "link"); got != want || err != nil {
		t.Errorf("got %q, %v, want %q", got, err, want)
	}
	if _, err := formatPrograms(strings.Replace(result, "New", "Chosen", 1), "link"); err == nil {
		t.Error("figures from chosen seeds were accepted")
	}
}
