package localcluster

import (
	"io"
	"os"
	"os/exec"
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

func TestExitStatusExplainsFullDisk(t *testing.T) {
	for script, want := range map[string]string{"exit 1": "EOF", "exit 4": "EOF: its disk is full"} {
		child, err := StartChild(exec.Command("sh", "-ec", script))
		if err != nil {
			t.Fatal(err)
		}
		<-child.Exited()
		if got := child.ExplainFullDisk(io.EOF).Error(); got != want {
			t.Errorf("%s: got %q, want %q", script, got, want)
		}
	}
}
