package launch

import (
	"strings"
	"testing"

	"github.com/benchfs/benchfs/internal/job/drain/round"
	"github.com/benchfs/benchfs/internal/job/stage"
)

func TestOneLineUndoesAllDestinations(t *testing.T) {
	specs := []stage.Spec{{External: "/a"}, {External: "/b"}, {External: "/b"}, {External: "/c"}}
	text := describeUndo(specs, []round.SpecResult{
		{Undo: []string{"2", "1"}}, {Undo: []string{"2", "2"}}, {Undo: []string{"2", "2"}}, {Undo: []string{"", "1"}},
	}, true)

	newer := "  " + FormatUndo("/a", "2") + " && " + FormatUndo("/b", "2")
	older := "  " + FormatUndo("/a", "1") + " && " + FormatUndo("/b", "2") + " && " + FormatUndo("/c", "1")
	if lines := strings.Split(text, "\n"); len(lines) != 4 || lines[1] != newer || lines[3] != older {
		t.Error(text)
	}
}
