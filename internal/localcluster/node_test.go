package localcluster

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/benchfs/benchfs/config"
)

// A benchfsd that is a script, say for numactl, has other command lines before the daemon's, and none between two of them.
func TestDaemonBehindScript(t *testing.T) {
	dir := t.TempDir()
	script := filepath.Join(dir, "benchfsd")
	if err := os.WriteFile(script, []byte("#!/bin/sh\nsleep 0.1\nexec sleep 5\n"), 0o755); err != nil {
		t.Fatal(err)
	}
	n := newNode(dir, 0, config.Config{}, "", "")
	if err := n.start(script); err != nil {
		t.Fatal(err)
	}
	if n.ended(300 * time.Millisecond) {
		t.Error("it counts as ended while it runs")
	}
	if killed, err := n.Stop(time.Minute); killed || err != nil || n.Running() {
		t.Errorf("stop: killed %v, error %v, runs %v", killed, err, n.Running())
	}
}
