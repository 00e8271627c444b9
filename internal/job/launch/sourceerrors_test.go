package launch

import (
	"fmt"
	"slices"
	"testing"
)

func TestSourceErrorsAreLimitedButIncludeTheLast(t *testing.T) {
	var s sourceErrors
	var lines, printed []string
	for i := range 100 {
		lines = append(lines, fmt.Sprint(i))
		printed = append(printed, s.choose(lines, false)...)
	}
	printed = append(printed, s.choose(lines, true)...)
	printed = append(printed, s.choose([]string{"earlier", "last of another host"}, true)...)
	want := slices.Concat(lines[:maxSourceErrors], lines[100-maxSourceErrors:], []string{"last of another host"})
	if !slices.Equal(printed, want) {
		t.Errorf("printed %q, want %q", printed, want)
	}
}
