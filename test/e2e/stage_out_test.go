package e2e

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/oldstage"
	"github.com/benchfs/benchfs/internal/job/stage"
)

// listContents returns NAME=CONTENTS for the files below dir. A suffix such as .benchfs-held-TAG becomes "~held".
func listContents(t *testing.T, dir string) string {
	t.Helper()
	return strings.TrimSpace(sh(t, dir, `grep -r . | sed -E 's/.benchfs-([a-z]+)-[0-9a-f]{8}/~\1/; s/:/=/' |
		LC_ALL=C sort | xargs`))
}

// Two mounts take turns without pauses or syncs. Stage-out is killed before each of its renames in turn.
func TestStageOutPublishesInOrder(t *testing.T) {
	t.Parallel()
	NeedMount(t)
	c := Up(t, 1)
	mnt := c.Mount()
	sh(t, mnt, "other="+c.Mount()+`; mkdir a b a/tmp; echo 1 >a/early; ln -s none b/latest; : >template
		truncate -s 17M $other/a/z; echo 2 >b/y; : >$other/a/x
		echo 3 >a/tmp/2; echo 4 >$other/a/tmp/1; mv a/tmp a/w; mv a/early a/v
		ln -sfn y b/latest; echo 5 >a/w/u; touch -d 2001-01-01 a/w/u; ln template b/done
		chmod 400 a/z b/y; ln a/z backup`)
	steps := []string{"a/z", "b/y", "a/x", "", "", "a/w a/w/1 a/w/2", "a/v", "b/latest", "a/w/u", "b/done"}
	for n := 1; n <= len(steps); n++ {
		out, killed := t.TempDir(), *c
		killed.env = []string{fmt.Sprintf("BENCHFS_FAILPOINTS=stage.publish.before=%d*off->kill", n)}
		args := []string{"stage", "out", out + "/b:/b", out + "/a:/a"}
		_, errs, _ := killed.Try(args...)
		got := strings.Fields(sh(t, out, `find a b -mindepth 1 ! -path '*/.*' | LC_ALL=C sort`))
		want := slices.Sorted(strings.FieldsSeq(strings.Join(steps[:n], " ")))
		if !slices.Equal(got, want) {
			t.Errorf("after %d renames: %q, want %q\n%s", n, got, want, errs)
		}
		if n == 4 { // within the renamed directory
			c.Run(args...)
			sh(t, out, "diff -r a "+mnt+"/a; diff -r b "+mnt+"/b")
		}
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
		for _, result := range []string{"job", "again"} {
			sh(t, ours, "echo "+result+" >result")
			p, errs, code := runStage(t, c, "out", dir+sub+":/"+name+sub)
			want := "both=you both~conflict=job edited=you lost~conflict=job mode=old new=you new~conflict=job " +
				"result=" + result + " same=all sly=job todir=old todir~conflict/f=job tofile~conflict=job"
			if got := listContents(t, theirs); got != want || code != 0 || p.Conflicts != 5 ||
				!strings.Contains(errs, theirs+"/both'") {
				t.Errorf("%s: exit %d\n got %s\nwant %s\n%s", name, code, got, want, errs)
			}
			sh(t, theirs, `test ! -e gone -a ! -e empty -a -L link -a "$(stat --printf %a mode tofile)" = 600700`)
		}
		if names, err := c.Client().Listxattr("/" + name + "/p"); len(names) > 0 || err != nil {
			t.Errorf("the baseline is visible: %q, %v", names, err)
		}
	}
}

func TestStageOutRemembersIncompleteFiles(t *testing.T) {
	t.Parallel()
	fsys, out := Up(t, 1).Client(), t.TempDir()
	sh(t, out, "echo good >f")
	if err := fsys.WriteFile("/f", []byte("cut"), 0o644); err != nil {
		t.Fatal(err)
	}
	info, err := fsys.Stat("/f")
	mustSucceed(t, err)
	cut := oldstage.Incomplete{Inos: []uint64{uint64(filetree.Attr(info).Ino)}}
	for _, o := range []oldstage.OutOptions{{Incomplete: cut}, {}} {
		r := oldstage.RunOut(t.Context(), fsys, []stage.Spec{{Out: true, Path: "/", External: out}}, o)[0]
		if got := listContents(t, out); got != "f=good f~incomplete=cut" || len(r.Missing) != 1 {
			t.Errorf("%s, %+v", got, r)
		}
	}
}

func (f s3Fixture) testOrderAndMerge(t *testing.T) {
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
	runStage(t, f.c, "out", stageBucket+"merge:/merge", "BENCHFS_FAILPOINTS=stage.publish.before=1*off->kill")
	shards, _ := f.count(t, "merge/shard")
	if markers, _ := f.count(t, "merge/done"); shards != 1 || markers != 0 {
		t.Errorf("%d shards and %d markers after the first publication", shards, markers)
	}
	for range 2 {
		if p := mustStage(t, f.c, "out", stageBucket+"merge:/merge"); p.Conflicts != 1 {
			t.Errorf("%+v", p)
		}
	}
	mustStage(t, f.c, "in", stageBucket+"merge:/merged")
	const want = "both=you both~conflict=job done=job edited=you ours=job shard=job"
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
	saved := len(strings.Fields(listContents(t, out)))
	lost := strings.Count(errs, "': its data is on a node that is down")
	if code != 1 || saved == 0 || saved+lost != files || p.Files != int64(saved) {
		t.Errorf("exit %d with %d files saved and %d named, %+v\n%s", code, saved, lost, p, errs)
	}
}
