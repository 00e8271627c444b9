package localcluster

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/benchfs/benchfs/config"
)

// A wrapper script (for numactl, say) must count as running although its command line differs from
// the daemon's and is empty during exec.
func TestDaemonWithWrapperScript(t *testing.T) {
	dir := t.TempDir()
	script := filepath.Join(dir, "benchfsd")
	if err := os.WriteFile(script, []byte("#!/bin/sh -e\nsleep 0.1\nexec sleep 60\n"), 0o755); err != nil {
		t.Fatal(err)
	}
	n := newNode(dir, 0, config.Config{}, "", "")
	if err := n.Start(script, nil); err != nil {
		t.Fatal(err)
	}
	if n.waitForExit(300 * time.Millisecond) {
		t.Error("running daemon reported as exited")
	}
	if outcome, err := n.Stop(); outcome != "stopped" || err != nil || n.Running() {
		t.Errorf("Stop = %v, %v and Running = %v, want stopped, nil and false", outcome, err, n.Running())
	}
}
