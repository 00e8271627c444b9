package hint

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/job/stage"
)

// Each way to write a path is tried in each place, and for each kind of location.
func TestFailureNamesOnlyStrayPaths(t *testing.T) {
	t.Chdir(t.TempDir())
	const dir = "/no-such-data"
	for form, isStray := range map[string]bool{
		"cat D/f": true, "train --data=D/f": true, `open("D/f")`: true, "x = f'D/f'": true, "root: D/f": true,
		"echo >D/f": true, "cp /mnt/fsD/g D/f": true, "benchfs fill D; cat D/f": true,

		"cat /mnt/fsD/f": false, `cat $M/.D/f ${M}D/f "$M"D/f`: false, `open(mount + "D/f")`: false,
		"cat D2/f": false, "true # see D/f": false, "benchfs fill D/f": false, "curl http:/D/f": false,
		"apptainer exec -B /mnt/fsD:D image cat D/f": false,
		"ls $BENCHFS_MOUNTD":                         false, `ls "${BENCHFS_MOUNT}"D/f`: false,
	} {
		line := strings.ReplaceAll(form, "D", dir)
		if err := os.WriteFile("script", []byte("first\n"+line+"\n"), 0o600); err != nil {
			t.Fatal(err)
		}
		for _, command := range [][]string{
			strings.Fields(line),
			{"sh", "-ec", line},
			{"srun", "./script"},
			{"sh", "-ec", "train --config=script; true"},
		} {
			for _, d := range []Dir{{}, {IsAttached: true}, {IsAttached: true, WasUsed: true}} {
				d.Spec = stage.Spec{External: "s3://bucket", Path: dir}
				j := Job{Mount: "/mnt/fs", Command: command, Dirs: []Dir{d}}
				want := "[]"
				if isStray && !d.WasUsed {
					want = "did you mean '/mnt/fs" + dir + "/f'?"
				} else if d.IsAttached && !d.WasUsed && !strings.Contains(form, "/mnt/fsD") &&
					!strings.Contains(form, "MOUNT") {
					want = "without reading from '/mnt/fs" + dir + "'"
				}
				if got := fmt.Sprint(j.ExplainFailure()); !strings.Contains(got, want) || j.ExplainSuccess() != nil {
					t.Errorf("%q with %q, %+v: got %s, want %s", command, line, d, got, want)
				}
			}
		}
	}

	j := Job{Mount: "/mnt/fs", Command: []string{"ls", "/etc"}, Dirs: []Dir{{Path: "/etc"}}}
	if got := j.ExplainFailure(); got != nil {
		t.Errorf("a path that this host has: %q", got)
	}
}

func TestSuccessWithoutResults(t *testing.T) {
	start := time.Now().Add(-time.Minute)
	spec := stage.Spec{Out: true, Drain: true, External: "s3://bucket", Path: "/no-such-out"}
	changed := spec
	changed.Path = t.TempDir()
	samePath := changed
	samePath.External = changed.Path
	swapped := changed
	swapped.External = "/etc"
	for _, tt := range []struct {
		name  string
		dirs  []Dir
		hints int
	}{
		{"nothing written", []Dir{{Spec: spec, IsEmpty: true}}, 1},
		{"written outside the mount", []Dir{{Spec: changed}}, 1},
		{"swapped", []Dir{{Spec: swapped, IsEmpty: true}}, 2},
		{"already complete", []Dir{{Spec: spec}}, 0},
		{"already complete, with one path on both sides", []Dir{{Spec: samePath}}, 0},
		{"written and removed", []Dir{{Spec: spec, WasUsed: true, IsEmpty: true}}, 0},
		{"one of two is empty", []Dir{{Spec: spec, IsEmpty: true}, {Spec: changed, WasUsed: true}}, 0},
	} {
		if got := (Job{Mount: "/mnt/fs", Start: start, Dirs: tt.dirs}).ExplainSuccess(); len(got) != tt.hints {
			t.Errorf("%s: got %q, want %d hints", tt.name, got, tt.hints)
		}
	}
}
