package e2e

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/test/support/s3server"
	"github.com/benchfs/benchfs/test/support/sandbox"
)

func TestRestoreReconcilesWithManifest(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(0, "--drain out:/out", `cd out; mkdir step empty
		touch $(seq -f many%g 21)
		for f in step/a purged edited private; do echo old >$f; done; ln -s $H/earlier-mount/out/step latest`)
	sh(t, j.dir, "cd out; rm -r purged empty; echo new >edited; chmod go= private step; touch step/a; mkdir made")

	output := j.runScript(0, "--drain out:/out", `cd out; grep new edited; grep old step/a; [ -d made ]
		[ $(stat -c %a private) = 600 ]; [ ! -e purged ]`)
	sh(t, j.dir, "cp -r out copy; echo >>$(ls copy/.benchfs/manifest.*)")
	output += j.runScript(1, "--drain copy:/out", "true")
	sh(t, j.dir, "mkdir bare; cp -r out/* bare")
	output += j.runScript(0, "--drain bare:/out", "true")
	list := regexp.MustCompile(`and 5 more; all are listed in (.*)`).FindStringSubmatch(output)
	if list == nil || strings.Count(readFile(t, list[1]), "\n  '") != 25 {
		t.Errorf("no list has all unrecorded files:\n%s", output)
	}
	for _, want := range []string{
		"no longer has 2 files or directories of earlier jobs;",
		"the storage is purged:\n  'empty'\n  'purged'\n",
		"since the last job; this job takes the present contents as correct:\n  'edited'\nbenchfs:",
		"not as they were saved; if you did not intend that, repair them:\n  'private'\n  'step'\n",
		"/bare' has 25 files that no earlier job of yours has recorded",
		"/earlier-mount', or make the link relative",
		"remove .benchfs/manifest.*",
	} {
		if !strings.Contains(output, want) {
			t.Errorf("the output lacks %q:\n%s", want, output)
		}
	}

	// A manifest does not keep a job that drains further up from removing its directory.
	sh(t, j.dir, "mkdir all; mv out all")
	j.runScript(0, "--drain all:/all", "rm -r all/out")
	sh(t, j.dir, `[ "$(ls -A all)" = .benchfs ]`)
}

func TestUndoSaysWhatStaysChanged(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	undo := func() string { return sh(t, j.dir, Build(t)+"/benchfs drain undo out 2>&1") }
	const gap = "those changes remain"

	j.runScript(0, "--drain out:/out", "cd out; mkdir dir other; echo a >dir/a; ln dir/a link")
	j.runScript(1, "--drain out:/out", "rm out/link; exit 1")
	if out := undo(); strings.Contains(out, gap) {
		t.Errorf("the undo warns although no job has followed:\n%s", out)
	}
	sh(t, j.dir, "[ out/dir/a -ef out/link ]")

	j.runScript(1, "--drain out:/out", "chmod 711 out/other; benchfs drain wait; exit 1")
	if out := undo(); !strings.Contains(out, gap) {
		t.Errorf("the undo does not warn of the later job's change:\n%s", out)
	}
}

func TestDeletedPrefixesStayDeleted(t *testing.T) {
	NeedMount(t)
	endpoint, s3 := s3server.Start(t)
	t.Setenv("AWS_ENDPOINT_URL", endpoint)
	mustSucceed(t, s3.EnableVersioning(t.Context(), s3server.Bucket))
	t.Run("versioned", testDeletedPrefixes)
	t.Run("hidden", testHiddenDirectory)
}

// The server lists nothing in a directory that has taken the name of a file.
func testHiddenDirectory(t *testing.T) {
	const dst = stageBucket + "hidden"
	j := newLocalJob(t)
	output := j.runScript(0, "--drain "+dst+":/out", `cd out; echo >turns; benchfs drain wait
		rm turns; mkdir -p turns/sub; echo 1 >turns/f; echo 2 >turns/sub/g`)
	if strings.Contains(output, "no longer has") {
		t.Errorf("the job took its hidden files for missing:\n%s", output)
	}

	for _, output := range []string{
		j.runScript(1, "--stage-in "+dst+":/in", "true"),
		j.runScript(0, "--attach "+dst+":/in", "! ls in/turns"),
	} {
		for _, want := range []string{"MinIO with versioning", `all versions of the object "hidden/turns"`} {
			if !strings.Contains(output, want) {
				t.Errorf("the output lacks %q:\n%s", want, output)
			}
		}
	}
}

func testDeletedPrefixes(t *testing.T) {
	const dst = stageBucket + "run"
	j := newLocalJob(t)
	j.runScript(0, "--drain "+dst+":/out", `cd out; mkdir -p lock/deep file empty $(seq -f many/%g 9)
		echo >lock/deep/f; echo >file/f; benchfs drain wait; rm -r lock file many/[2-9]; echo >file`)
	const check = `check() {
			[ ! -e $1/lock ]; [ -f $1/file ]; find $1
			[ "$(find $1 -printf '%P\n' | sort | xargs)" = 'empty file many many/1' ]
		}; `
	j.runScript(0, "--drain "+dst+":/out", check+"check out")
	j.runScript(0, "--attach "+dst+":/attached --stage-in "+dst+":/staged --attach "+stageBucket+":/all",
		check+`check attached; check staged; [ $(date -r all/run +%Y) -gt 1980 ]`)
}

// An ordinary user drains to the top of a volume, in which another program keeps adding and removing names.
func TestDrainToSharedVolume(t *testing.T) {
	sandbox.NeedRoot(t, "create namespaces")
	NeedMount(t)
	t.Parallel()

	const script = `
		mount -t tmpfs -o mode=755,uid=1 site "$PWD"; cd "$PWD"; cp "$BIN"/benchfs* .
		mknod -m 666 fuse c 10 229; mount --bind fuse /dev/fuse
		mkdir -p out/logs; chown 1 out; mkdir -m 700 out/lost+found; seq -f out/logs/%g 1000 | xargs touch
		while [ ! -e started ]; do mkdir out/logs/d; ln -s d out/logs/l; rm -r out/logs/d out/logs/l; done &
		trap 'touch started; wait' EXIT
		PATH=$PWD:/usr/bin:/bin HOME=$PWD TMPDIR=$PWD setpriv --reuid 1 --regid 1 --clear-groups \
			benchfs run --mount fs --drain out:/out -- sh -ec 'touch started; echo 1 >fs/out/result'
		[ -s out/result ]; [ -d out/lost+found ]`
	dir, err := os.MkdirTemp("", "site") // the user could not enter t.TempDir
	mustSucceed(t, err)
	defer os.Remove(dir)

	cmd := exec.Command("timeout", "120", "unshare", "--mount", "sh", "-ec", script)
	cmd.Dir = dir
	cmd.Env = append(os.Environ(), "BIN="+Build(t), "SLURM_JOB_ID=")
	if out, err := cmd.CombinedOutput(); err != nil || !strings.Contains(string(out), "lost+found") {
		t.Errorf("%v, want success and a line about lost+found:\n%s", err, out)
	}
}
