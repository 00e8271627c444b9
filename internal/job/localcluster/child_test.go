package localcluster

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestWithLogShowsCause(t *testing.T) {
	crash := "ready\nassertion failed\nSIGABRT: abort\n" + strings.Repeat("main.f()\n\tmain.go:7 +0x1d\n", 1000)
	for text, want := range map[string]string{
		crash:                      ":\nassertion failed\nSIGABRT",
		crash + "gs     0x0\n":     ":\nassertion failed\nSIGABRT",
		crash + "address in use\n": "address in use",
	} {
		name := filepath.Join(t.TempDir(), "log")
		if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if got := WithLog(io.EOF, name).Error(); !strings.Contains(got, want) {
			t.Errorf("want %q in:\n%s", want, got)
		}
	}
}
