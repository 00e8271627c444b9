package launch

import (
	"io"
	"os"
	"slices"
	"testing"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/launch/process"
	"github.com/benchfs/benchfs/internal/job/launch/rendezvous"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/test/support/treetest"
)

func TestCheckArguments(t *testing.T) {
	dir := t.TempDir()
	t.Chdir(t.TempDir())
	treetest.Must(t, os.Symlink("fs", dir+"/link"), os.WriteFile(dir+"/file", nil, 0o666))
	out := func(external, path string) []stage.Spec {
		return []stage.Spec{{Out: true, External: dir + external, Path: path}}
	}
	for want, j := range map[string]Job{
		"inside the mount":         {Mount: dir + "/fs", StageOut: out("/link/out", "/")},
		"write :/out":              {Mount: dir + "/fs", StageOut: out("/out", dir+"/fs/out")},
		"inside the job's scratch": {StageOut: out("/data/out", "/")},
		"not a directory":          {StageOut: out("/file", "/")},
		"write report":             {Report: dir + "/file/job.html"},
		"would hide":               {Mount: dir},
		"working directory":        {Mount: os.Getenv("PWD")},
	} {
		treetest.WantError(t, j.checkArguments(t.Context(), dir+"/data"), want)
	}
	j := Job{Mount: dir + "/fs", StageOut: out("/fs2", "/"), Report: dir + "/fs2/job.html"}
	treetest.Must(t, j.checkArguments(t.Context(), dir+"/data"))
}

func TestCheckCommand(t *testing.T) {
	dir := t.TempDir()
	t.Chdir(dir)
	treetest.Must(t, os.WriteFile("text", nil, 0o644))
	for command, want := range map[string]int{
		"sh": 0, "fs/staged": 0, "no-such-program": process.ExitNotFound, "./none": process.ExitNotFound,
		"./text": process.ExitNotExecutable,
	} {
		j := Job{Mount: dir + "/fs", Command: []string{command}}
		if code, err := j.checkCommand(); code != want {
			t.Errorf("%s: %d, %v, want %d", command, code, err, want)
		}
	}
}

// Earlier results are staged in, for a job to continue from, unless they would return as results/results.
func TestNestedResults(t *testing.T) {
	dir := filetree.RealPath(t.TempDir())
	for path, want := range map[string]bool{"/": true, "/results": false, "/out": false} {
		j := Job{StageOut: []stage.Spec{{Out: true, External: dir + "/results", Path: path}}}
		got := j.findNestedResults(stage.Spec{External: dir, Path: "/"})
		if slices.Contains(got, dir+"/results") != want {
			t.Errorf("results:%s excludes %q", path, got)
		}
	}

	j := Job{StageOut: []stage.Spec{{Out: true, Drain: true, External: dir + "/results", Path: "/results"}}}
	if got := j.findNestedResults(stage.Spec{External: dir, Path: "/"}); !slices.Contains(got, dir+"/results") {
		t.Errorf("what a drain restores is staged in too; only %q is excluded", got)
	}
}

func TestRendezvousFileStaysOutOfData(t *testing.T) {
	dir := filetree.RealPath(t.TempDir())
	treetest.Must(t, os.Mkdir(dir+"/data", 0o700), os.Symlink("data", dir+"/link"))
	specs := []stage.Spec{{External: dir + "/data", Path: "/data"}}
	for _, j := range []Job{{Attach: specs}, {StageIn: specs}, {StageOut: specs}} {
		j.Log = io.Discard
		for _, place := range []string{"/data", "/data/new/meet", "/link/meet"} {
			j.Rank = findRankAt(t, dir+place)
			if j.RunInstance(t.Context(), func(err error) { treetest.WantError(t, err, "among its data") }) != 1 {
				t.Errorf("%s is accepted", place)
			}
		}

		for _, place := range []string{"", "/data2"} {
			j.Rank = findRankAt(t, dir+place)
			treetest.Must(t, j.checkRendezvous())
			j.markOwnPaths(nil)
			if !slices.Contains(specs[0].Job.Excluded, j.Rank.LocateFile()) {
				t.Errorf("a symlink can reach the rendezvous file in %s", j.Rank.Directory())
			}
		}
	}
}

// findRankAt returns the first of two instances that meet at place.
func findRankAt(t *testing.T, place string) *rendezvous.Rank {
	rank, err := rendezvous.FindRank(rendezvous.RankFlags{Rank: new(0), Nodes: 2, Rendezvous: place})
	treetest.Must(t, err)
	return rank
}
