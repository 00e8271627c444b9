package e2e

import (
	"fmt"
	"strings"
	"sync"
	"testing"

	"github.com/minio/minio-go/v7"
)

// listContents returns NAME=CONTENTS for the job's files below dir. The suffix of a conflict becomes "~conflict", and
// a directory of survivors "~partial".
func listContents(t *testing.T, dir string) string {
	t.Helper()
	return strings.TrimSpace(sh(t, dir, `
		{ grep -r --exclude-dir=.benchfs --exclude=benchfs-missing.txt . || [ $? = 1 ]; } |
		sed -E 's,.benchfs-conflict-[^/:]*,~conflict,; s,^benchfs-partial-[^/]*,~partial,; s/:/=/' |
		LC_ALL=C sort | xargs`))
}

// Two mounts take turns without pauses or syncs. Stage-out is killed before each of its steps in turn.
func TestKilledStageOutIsRolledForward(t *testing.T) {
	t.Parallel()
	NeedMount(t)
	c := Up(t, 1)
	mnt := c.Mount()
	sh(t, mnt, "other="+c.Mount()+`; mkdir a b a/tmp; echo 1 >$other/a/shard; echo 2 >a/tmp/1; mv a/tmp a/w
		echo 3 >$other/b/marker; ln -s marker b/latest`)
	for n := 1; ; n++ {
		out := t.TempDir()
		killed := *c
		killed.env = []string{fmt.Sprintf("BENCHFS_FAILPOINTS=publish.step.before=%d*off->kill", n)}
		args := []string{"stage", "out", out + "/a:/a", out + "/b:/b"}
		_, errs, code := killed.Try(args...)
		if code == 0 && n > 2 {
			return
		} else if code != -1 {
			t.Fatalf("step %d: exit %d, want SIGKILL\n%s", n, code, errs)
		}

		// Even before the recovery, names appear in the order in which they were written.
		sh(t, out, "test ! -e b/marker -o -e a/shard")
		if n%2 == 0 {
			c.Run(args...)
		} else {
			c.Run("drain", "recover", out+"/b")
			c.Run("drain", "recover", out+"/a")
		}
		sh(t, out, "diff -r a "+mnt+"/a; diff -r b "+mnt+"/b")
	}
}

func TestStageOutMergesWithSource(t *testing.T) {
	t.Parallel()
	NeedMount(t)
	c := Up(t, 1)
	mnt := c.Mount()
	for name, sub := range map[string]string{"above": "", "equal": "/p", "inside": "/p/q"} {
		dir := t.TempDir()
		theirs, ours := dir+"/p/q", mnt+"/"+name+"/p/q"
		sh(t, dir, `mkdir -p p/q; cd p/q; mkdir gone empty tofile; ln -s ../up link
			for f in ../up edited deleted both same mode sly lost todir gone/f; do echo old >$f; done`)
		mustStage(t, c, "in", dir+"/p:/"+name+"/p")
		sh(t, theirs, `for f in edited both new; do echo you >$f; done; echo all >same; rm -r deleted lost gone empty
			chmod 600 mode; chmod 700 tofile`)
		sh(t, ours, `touch -r sly ../../../time; rm -r todir tofile; mkdir todir; echo all >same
			for f in both new lost todir/f tofile result; do echo job >$f; done
			echo job 1<>sly; touch -r ../../../time sly`)

		// The first run settles the conflicts, and fails for the two changes of kind.
		for run, result := range []string{"job", "again"} {
			sh(t, ours, "echo "+result+" >result")
			p, errs, code := runStage(t, c, "out", dir+sub+":/"+name+sub)
			want := "both=job both~conflict=you edited=you lost=job mode=old new=job new~conflict=you " +
				"result=" + result + " same=all sly=job todir=old todir~conflict/f=job tofile~conflict=job"
			if got := listContents(t, theirs); got != want || code != 1-run || int(p.Conflicts) != 2*code ||
				strings.Contains(errs, theirs+"/both'") != (run == 0) {
				t.Errorf("%s: exit %d\n got %s\nwant %s\n%s", name, code, got, want, errs)
			}
			sh(t, theirs, `test ! -e gone -a ! -e empty -a -L link -a "$(stat --printf %a mode tofile)" = 600700`)
			sh(t, ours, "rm -rf todir tofile")
		}
		if names, err := c.Client().Listxattr("/" + name + "/p"); len(names) > 0 || err != nil {
			t.Errorf("the seed is visible: %q, %v", names, err)
		}
	}
}

// Like the tasks of a job array, several stage-outs return to the source that they have all staged in.
func TestConcurrentStageOutsToSource(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	fsys := c.Client()
	dir := t.TempDir()
	sh(t, dir, "echo old >input")
	tasks := []string{"a", "b", "c"}
	for _, task := range tasks {
		mustStage(t, c, "in", dir+":/"+task)
		mustSucceed(t, fsys.Mkdir("/"+task+"/out", 0o755))
		mustSucceed(t, fsys.WriteFile("/"+task+"/out/"+task, []byte(task), 0o644))
		mustSucceed(t, fsys.WriteFile("/"+task+"/out/same", []byte("all"), 0o644))
	}
	sh(t, dir, "echo you >input")

	var running sync.WaitGroup
	for _, task := range tasks {
		running.Go(func() {
			if _, errs, code := c.Try("stage", "out", dir+":/"+task); code != 0 {
				t.Errorf("%s: exit %d\n%s", task, code, errs)
			}
		})
	}
	running.Wait()
	if got := listContents(t, dir); got != "input=you out/a=a out/b=b out/c=c out/same=all" {
		t.Errorf("the source has %s", got)
	}
}

func (f s3Fixture) testKillAndMerge(t *testing.T) {
	dir, fsys := t.TempDir(), f.c.Client()
	sh(t, dir, "echo old >old; echo you >you")
	for _, version := range []string{"old", "you"} {
		f.put(t, "merge/both", dir+"/"+version, minio.PutObjectOptions{})
		f.put(t, "merge/edited", dir+"/"+version, minio.PutObjectOptions{})
		if version == "old" {
			f.put(t, "merge/ours", dir+"/old", minio.PutObjectOptions{})
			mustStage(t, f.c, "in", stageBucket+"merge:/merge")
		}
	}
	for i, name := range []string{"shard", "done", "both", "ours"} {
		data := "job\n"
		if i == 0 {
			data += strings.Repeat("\n", 2<<20)
		}
		if err := fsys.WriteFile("/merge/"+name, []byte(data), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	runStage(t, f.c, "out", stageBucket+"merge:/merge", "BENCHFS_FAILPOINTS=publish.record.before=kill")
	shards, _ := f.count(t, "merge/shard")
	if markers, _ := f.count(t, "merge/done"); shards != 0 || markers != 0 {
		t.Errorf("%d shards and %d markers before the commit", shards, markers)
	}
	for _, conflicts := range []int64{1, 0} {
		if p := mustStage(t, f.c, "out", stageBucket+"merge:/merge"); p.Conflicts != conflicts {
			t.Errorf("%+v", p)
		}
	}
	mustStage(t, f.c, "in", stageBucket+"merge:/merged")
	const want = "both=job both~conflict=you done=job edited=you ours=job shard=job"
	if got := listContents(t, download(t, f.c, "/merged")); got != want {
		t.Errorf("the bucket holds %s, want %s", got, want)
	}
}

func TestStageOutWithDeadNode(t *testing.T) {
	t.Parallel()
	c, out := Up(t, 3, "BENCHFS_STORAGE_REPLICAS=1"), t.TempDir()
	fsys := c.Client()
	const files = 60
	for i := range files {
		if err := fsys.WriteFile(fmt.Sprint("/part", i), []byte("data"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	c.Kill(2)
	p, errs, code := runStage(t, c, "out", out)
	contents := listContents(t, out)
	saved := strings.Count(contents, "~partial/")
	lost := strings.Count(sh(t, out, "cat benchfs-partial-*/benchfs-missing.txt"), "nodes that are offline")
	if code != 1 || saved == 0 || saved+lost != files || saved != len(strings.Fields(contents)) {
		t.Errorf("exit %d with %d files saved and %d named, %+v\n%s", code, saved, lost, p, errs)
	}
}
