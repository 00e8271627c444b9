package process

import (
	"os/exec"
	"strings"
	"testing"
)

func TestQuote(t *testing.T) {
	words := []string{"plain", "", "a b", "it's", "$HOME", "*", "~", "a\nb", `\"`}
	out, err := exec.Command("sh", "-ec", "sh -ec "+QuoteWords("printf '%s|' "+QuoteWords(words...))).Output()
	if want := strings.Join(words, "|") + "|"; err != nil || string(out) != want {
		t.Errorf("the shell saw %q, %v, want %q", out, err, want)
	}
}
