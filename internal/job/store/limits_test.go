package store

import (
	"strings"
	"testing"
)

func TestLimitsWarnOfLinkedBackups(t *testing.T) {
	for limits, want := range map[Limits]bool{NoFIFOs: false, NoFIFOs | NoHardLinks: true} {
		if text := limits.String(); strings.Contains(text, "backup") != want {
			t.Errorf("the message is %q, want a warning of backups: %v", text, want)
		}
	}
}
