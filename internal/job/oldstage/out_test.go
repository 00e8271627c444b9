package oldstage

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// fakeCluster is the local file system, with a node that holds the files whose contents start with "lost".
type fakeCluster struct {
	filetree.Local
	ctx    context.Context
	silent *atomic.Bool // opening those files hangs
	down   *atomic.Bool // the map says so
}

func newFakeCluster(silent, down bool) fakeCluster {
	c := fakeCluster{silent: new(atomic.Bool), down: new(atomic.Bool)}
	c.silent.Store(silent)
	c.down.Store(down)
	return c
}

func (c fakeCluster) WithContext(ctx context.Context) filetree.FS { c.ctx = ctx; return c }
func (c fakeCluster) RenewMap() error                             { return nil }
func (c fakeCluster) IsDegraded() bool                            { return c.down.Load() }

func (c fakeCluster) IsOffline(name string) (bool, error) {
	data, err := os.ReadFile(name)
	return strings.HasPrefix(string(data), "lost"), err
}

func (c fakeCluster) OpenFile(name string, flag int, perm fs.FileMode) (file, error) {
	for lost, _ := c.IsOffline(name); lost && c.silent.Load(); {
		if !sleep(c.ctx, time.Second) {
			return nil, c.ctx.Err()
		}
	}
	return c.Local.OpenFile(name, flag, perm)
}

// createInOrder is like createFiles, with ascending mtimes.
func createInOrder(t *testing.T, files string) {
	t.Helper()
	createFiles(t, strings.Fields(files)...)
	for i, f := range strings.Fields(files) {
		name, _, _ := strings.Cut(f, "=")
		must(t, os.Chtimes(name, time.Time{}, time.Unix(1e9+int64(i), 0)))
	}
}

func exportFiles(ctx context.Context, c fakeCluster, o OutOptions) OutResult {
	dir, _ := os.Getwd()
	return runOut(ctx, c, []Spec{{Out: true, Path: dir + "/src", External: dir + "/dst"}}, o)[0]
}

// checkExported compares dst with NAME=CONTENTS pairs, in which "~held" stands for the whole suffix.
func checkExported(t *testing.T, want string) {
	t.Helper()
	got := regexp.MustCompile(`\.benchfs-(\w+)-\w{8}`).ReplaceAllString(strings.Join(listFiles(t, "dst"), " "), "~$1")
	if got != want {
		t.Errorf("the destination holds %q, want %q", got, want)
	}
}

func TestOutWithDeadNode(t *testing.T) {
	for _, tt := range []struct{ name, files, want string }{
		{"survivors", "src/p1-h3=lost src/p1-h1=1 src/other/log=2", "other/log=2 p1-h1=1"},
		{
			"markers", "dst/latest=0 src/1/s0=1 src/1/done=1 src/2/s0=lost src/2/s1=2 src/2/done=2 src/latest=2",
			"1/done=1 1/s0=1 2/done~held=2 2/s1=2 latest=0 latest~held=2",
		},
		{"marker elsewhere", "dst/b/latest=0 src/a/s=lost src/b/latest=1", "b/latest=0 b/latest~held=1"},
		{"in place", "dst/s0=0 dst/s1=0 src/s0=1 src/s1=lost", "s0=0 s0~held=1 s1=0"},
	} {
		for _, known := range []bool{true, false} {
			t.Run(fmt.Sprint(tt.name, ",known=", known), func(t *testing.T) {
				createInOrder(t, tt.files)
				synctest.Test(t, func(t *testing.T) {
					c, start, early := newFakeCluster(true, known), time.Now(), false
					time.AfterFunc(3*time.Second, func() { c.down.Store(true) })
					r := exportFiles(t.Context(), c, OutOptions{OnOffline: func(MissingError) { early = true }})
					checkExported(t, tt.want)
					if r.Missing.IsFinal() {
						t.Error("a resume is not advised")
					}
					if !r.Missing.NeedsNode() || len(r.Missing) != 1+strings.Count(tt.want, "~") || early != known ||
						time.Since(start) > 2*nodeGrace {
						t.Errorf("after %v, warned early: %v, %v", time.Since(start), early, r.Err())
					}
					must(t, exportFiles(t.Context(), newFakeCluster(false, false), OutOptions{}).Err())
					checkSameTrees(t, "src", "dst")
				})
			})
		}
	}
}

func TestOutWaitsForRestartingNode(t *testing.T) {
	createInOrder(t, "src/shard=lost src/done=1")
	must(t, os.Truncate("src/shard", rangeBytes+1), os.Chtimes("src/shard", time.Time{}, time.Unix(1, 0)))
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster(false, true)
		time.AfterFunc(nodeGrace/2, func() { c.down.Store(false) })
		must(t, exportFiles(t.Context(), c, OutOptions{}).Err())
	})
	checkSameTrees(t, "src", "dst")
}

func TestInterruptedOutPublishesAPrefixAndNamesTheRest(t *testing.T) {
	createInOrder(t, "src/z=1 src/shard=lost src/d/done=3")
	must(t, os.Truncate("src/shard", rangeBytes+1), os.Chtimes("src/shard", time.Time{}, time.Unix(1e9+1, 0)))
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second/2)
		defer cancel()
		r := exportFiles(ctx, newFakeCluster(true, false), OutOptions{})
		names, _ := filepath.Glob("dst/[a-z]*")
		if !errors.Is(r.Err(), ctx.Err()) || len(r.Missing) != 2 || !slices.Equal(names, []string{"dst/z"}) {
			t.Errorf("published %q: %v", names, r.Err())
		}
		if r.Bytes != 2 {
			t.Errorf("the marker was not copied ahead of its turn: %+v", r.Progress)
		}
		must(t, exportFiles(t.Context(), newFakeCluster(false, false), OutOptions{}).Err())
	})
	checkSameTrees(t, "src", "dst")
}

func TestOutNamesFilesWithoutDestination(t *testing.T) {
	createInOrder(t, "dst=file src/a=1 src/d/b=2 src/d/c=3")
	text := exportFiles(t.Context(), newFakeCluster(false, false), OutOptions{}).Missing.Error()
	if !regexp.MustCompile(`^3 files.*\n.*/dst/a': .*\n.*/dst/d/b': .*\n.*/dst/d/c': .*$`).MatchString(text) {
		t.Error(text)
	}
}

// failingXattrs is the local file system, on which setting an extended attribute fails.
type failingXattrs struct {
	filetree.Local
	err error
}

func (f failingXattrs) WithContext(context.Context) filetree.FS    { return f }
func (f failingXattrs) Setxattr(string, string, []byte, int) error { return f.err }

func TestInFailsIfAnOutageLosesTheBaseline(t *testing.T) {
	for failure, want := range map[error]error{client.ErrUnavailable: client.ErrUnavailable, fs.ErrPermission: nil} {
		createInOrder(t, "src/f=1")
		dir, _ := os.Getwd()
		spec := Spec{Path: dir + "/dst", External: dir + "/src"}
		p, err := run(t.Context(), failingXattrs{err: failure}, spec, nil, nil)
		if !errors.Is(err, want) || p.BaselineError == "" {
			t.Errorf("after %v: error %v, warning %q", failure, err, p.BaselineError)
		}
	}
}

func markIncomplete(t *testing.T, name string) OutOptions {
	info, err := os.Stat(name)
	must(t, err)
	return OutOptions{Incomplete: Incomplete{Inos: []uint64{uint64(filetree.Attr(info).Ino)}}}
}

func TestOutWithIncompleteFileIsFinal(t *testing.T) {
	for files, want := range map[string]string{ // the first is open
		"src/f=half":                         "done~held=1 f~incomplete=half",
		"src/f=":                             "done=1 f~incomplete=",
		"src/shard1=":                        "done~held=1 shard1~incomplete=",
		"src/gpu.log=half":                   "done=1 gpu.log=half",
		"src/gpu.log=half dst/gpu.log=whole": "done=1 gpu.log=whole gpu.log~incomplete=half",
	} {
		createInOrder(t, files+" src/done=1")
		name, _, _ := strings.Cut(files, "=")
		r := exportFiles(t.Context(), newFakeCluster(false, false), markIncomplete(t, name))
		if checkExported(t, want); len(r.Missing) != 1+strings.Count(want, "~held") || !r.Missing.IsFinal() {
			t.Errorf("error = %v, final = %t", r.Err(), r.Missing.IsFinal())
		}
	}
}

func TestOutNamesChangesBehindLinks(t *testing.T) {
	createInOrder(t, "dst/code=1 far/d/old=1 far/f=1")
	must(t, os.Symlink("../far/d", "dst/d"), os.Symlink("../far/f", "dst/f"))
	_, err := runStaging(t.Context(), Spec{Path: getWorkDir() + "/src", External: getWorkDir() + "/dst"})
	must(t, err, exportFiles(t.Context(), newFakeCluster(false, false), OutOptions{}).Err())
	must(t, os.WriteFile("src/d/new", []byte("22"), 0o644), os.WriteFile("src/f", []byte("22"), 0o644))
	r := exportFiles(t.Context(), newFakeCluster(false, false), OutOptions{})
	if checkFiles(t, "far", "d/old=1", "f=1"); len(r.Missing) != 2 {
		t.Errorf("error = %v, want both files named", r.Err())
	}
	for _, m := range r.Missing {
		if data, err := os.ReadFile(m.SavedAs); m.Err != errBehindLink || string(data) != "22" {
			t.Errorf("%v: the copy holds %q, %v", m, data, err)
		}
	}
}

func TestOutFindsIncompleteFileBehindLinks(t *testing.T) {
	createInOrder(t, "src/whole=1 work/f=half")
	must(t, os.Symlink("../work/f", "src/soft"), os.Link("work/f", "src/hard"))
	o := markIncomplete(t, "work/f")
	if r := exportFiles(t.Context(), newFakeCluster(false, false), o); len(r.Missing) != 2 {
		t.Errorf("error = %v, want both links named", r.Err())
	}
	checkExported(t, "hard~incomplete=half soft~incomplete=half whole=1")
}

func TestOutKeepsEditDuringCopy(t *testing.T) {
	createInOrder(t, "dst/f=old")
	dir, _ := os.Getwd()
	_, err := runStaging(t.Context(), Spec{Path: dir + "/src", External: dir + "/dst"})
	must(t, err, os.WriteFile("src/f", []byte("lost"), 0))
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster(true, false)
		time.AfterFunc(time.Second, func() {
			_ = os.WriteFile("dst/f", []byte("edited"), 0)
			c.silent.Store(false)
		})
		must(t, exportFiles(t.Context(), c, OutOptions{}).Err())
	})
	checkExported(t, "f=edited f~conflict=lost")
}

func TestOutRespectsDirectories(t *testing.T) {
	createInOrder(t, "dst/acl/x= dst/locked/x= src/acl/new/f=1 src/acl/key=2 src/locked/f=3 src/new/f=4")
	acl := posix.ACL{
		{Tag: posix.ACLUserObj, Perm: 7},
		{Tag: posix.ACLGroupObj, Perm: 5},
		{Tag: posix.ACLGroup, ID: uint32(os.Getegid()), Perm: 7},
		{Tag: posix.ACLMask, Perm: 7},
		{Tag: posix.ACLOther},
	}
	must(t, filetree.Local{}.Setxattr("dst/acl", posix.XattrACLDefault, acl.Bytes(), 0))
	for name, mode := range map[string]fs.FileMode{
		"dst": fs.ModeSetgid | 0o775, "dst/acl": fs.ModeSetgid | 0o771, "dst/locked": 0o550,
		"src/acl/new": 0o755, "src/acl/new/f": 0o644, "src/acl/key": 0o600, "src/new": 0o777,
	} {
		must(t, os.Chmod(name, mode))
	}
	defer os.Chmod("dst/locked", 0o700)
	defer func(old func() fs.FileMode) { readUmask = old }(readUmask)
	readUmask = func() fs.FileMode { return 0o022 }
	must(t, exportFiles(t.Context(), newFakeCluster(false, false), OutOptions{}).Err())
	for name, want := range map[string]fs.FileMode{
		"acl": fs.ModeSetgid | 0o771, "locked": 0o550, "new": fs.ModeSetgid | 0o777,
		"acl/new": fs.ModeSetgid | 0o770, "acl/new/f": 0o660, "acl/key": 0o600,
	} {
		info, err := os.Stat("dst/" + name)
		if must(t, err); info.Mode()&^fs.ModeDir != want {
			t.Errorf("%s has mode %v, want %v", name, info.Mode(), want)
		}
	}
	_, err := filetree.Local{}.Getxattr("dst/acl/new/f", posix.XattrACLAccess)
	must(t, err)
}

// A shard's host may have a fast clock, or commit late.
func TestMarkerWaitsForEitherOrder(t *testing.T) {
	at := func(t posix.Time, committed uint64) *item {
		return &item{entry: entry{history: history{written: t, committed: committed}}, completed: t, visible: t}
	}
	for _, shard := range []*item{at(30, 1), at(10, 3)} {
		marker, next := at(20, 2), at(40, 4)
		if sortItems([]*item{next, marker, shard}); marker.needs < shard.index || marker.needs >= next.index {
			t.Errorf("the marker waits for items up to %d, and its shard is item %d", marker.needs, shard.index)
		}
	}
}

func TestOutReplacesFilesThatStageInLeftOut(t *testing.T) {
	createInOrder(t, "p/code=1 p/out/result=old")
	dir := getWorkDir()
	job := &JobPaths{Excluded: []string{dir + "/p/out"}}
	_, err := runStaging(t.Context(), Spec{Path: dir + "/fs", External: dir + "/p", Job: job})
	must(t, err, os.WriteFile("fs/result", []byte("new"), 0o644))
	_, err = runStaging(t.Context(), Spec{Out: true, Path: dir + "/fs", External: dir + "/p/out"})
	must(t, err)
	checkFiles(t, "p/out", "code=1", "result=new")
}

func stageDirIn(t *testing.T, external, internal string) {
	t.Helper()
	dir := getWorkDir() + "/"
	_, err := runStaging(t.Context(), Spec{Path: dir + internal, External: dir + external})
	must(t, err)
}

// stageDirsOut takes locations of the form EXTERNAL:INTERNAL, and returns what is missing.
func stageDirsOut(t *testing.T, o OutOptions, locations ...string) (missing MissingError) {
	var specs []Spec
	dir := getWorkDir() + "/"
	for _, l := range locations {
		external, internal, _ := strings.Cut(l, ":")
		specs = append(specs, Spec{Out: true, Path: dir + internal, External: dir + external})
	}
	for _, r := range runOut(t.Context(), newFakeCluster(false, false), specs, o) {
		must(t, r.Failure)
		missing = append(missing, r.Missing...)
	}
	return missing
}

func TestOutKeepsEditsBehindFollowedLink(t *testing.T) {
	for _, external := range []string{"proj/ckpt", "dst"} {
		createInOrder(t, "proj/code=1 dst/edited=old dst/deleted=old dst/both=old")
		must(t, os.Symlink("../dst", "proj/ckpt"))
		stageDirIn(t, "proj", "fs")
		must(t, os.WriteFile("dst/edited", []byte("user"), 0), os.WriteFile("dst/both", []byte("user"), 0),
			os.Remove("dst/deleted"), os.WriteFile("fs/ckpt/both", []byte("the job"), 0),
			os.WriteFile("fs/ckpt/new", []byte("1"), 0o644))
		if missing := stageDirsOut(t, OutOptions{}, external+":fs/ckpt"); missing != nil {
			t.Error(missing)
		}
		checkExported(t, "both=user both~conflict=the job edited=user new=1")
	}
}

func TestOutAfterLinkWasRedirected(t *testing.T) {
	createInOrder(t, "v1/conf=1 dst/conf=22")
	must(t, os.Symlink("v1", "current"))
	stageDirIn(t, "current", "fs")
	must(t, os.Remove("current"), os.Symlink("dst", "current"))
	stageDirsOut(t, OutOptions{}, "current:fs")
	checkExported(t, "conf=22 conf~conflict=1")
}

func TestOutNamesChangesBehindStagedLinks(t *testing.T) {
	createInOrder(t, "p/run/code=1 p/store/model=1 p/store/same=1 p/best=1")
	must(t, os.Mkdir("p/store/empty", 0o755), os.Symlink("../store", "p/run/ckpt"), os.Symlink("../best", "p/run/best"))
	stageDirIn(t, "p", "fs")
	if missing := stageDirsOut(t, OutOptions{}, "p/run:fs/run"); missing != nil {
		t.Errorf("without a change: %v", missing)
	}
	for _, name := range []string{"ckpt/model", "ckpt/new", "best"} {
		must(t, os.WriteFile("fs/run/"+name, []byte("22"), 0o644))
	}
	missing := stageDirsOut(t, OutOptions{}, "p/run:fs/run")
	if len(missing) != 3 || !missing.IsFinal() {
		t.Errorf("%v, want the three files saved aside", missing)
	}
	if missing := stageDirsOut(t, OutOptions{}, "p/run:fs/run", "p/store:fs/store"); len(missing) != 1 {
		t.Errorf("with the directory staged out too: %v, want only the link to a file", missing)
	}
	checkFiles(t, "p/store", "model=22", "new=22", "same=1")
}

func TestOutKeepsBothFilesWithOneDestination(t *testing.T) {
	createInOrder(t, "train/metrics=1 train/a=2 eval/metrics=33 eval/b=4")
	if missing := stageDirsOut(t, OutOptions{}, "dst:train", "dst:eval"); len(missing) != 1 ||
		missing[0].Err != errCollision {
		t.Errorf("missing: %v", missing)
	}
	checkExported(t, "a=2 b=4 metrics=1 metrics~conflict=33")
}

func TestOutSetsAsideIncompletePath(t *testing.T) {
	createInOrder(t, "dst/f=good src/f=half")
	stageDirsOut(t, OutOptions{Incomplete: Incomplete{Paths: []string{"/z", getWorkDir() + "/src/f"}}}, "dst:src")
	checkExported(t, "f=good f~incomplete=half")
}

func TestOutKeepsACLOfReplacedFile(t *testing.T) {
	createInOrder(t, "dst/f=old")
	want := posix.ACL{
		{Tag: posix.ACLUserObj, Perm: 6},
		{Tag: posix.ACLUser, ID: uint32(os.Geteuid()), Perm: 6},
		{Tag: posix.ACLGroupObj},
		{Tag: posix.ACLMask, Perm: 6},
		{Tag: posix.ACLOther},
	}.Bytes()
	var local filetree.Local
	must(t, local.Setxattr("dst/f", posix.XattrACLAccess, want, 0))
	want, err := local.Getxattr("dst/f", posix.XattrACLAccess)
	stageDirIn(t, "dst", "src")
	must(t, err, os.WriteFile("src/f", []byte("newer"), 0))
	stageDirsOut(t, OutOptions{}, "dst:src")
	checkExported(t, "f=newer")
	if got, err := local.Getxattr("dst/f", posix.XattrACLAccess); !slices.Equal(got, want) {
		t.Errorf("ACL = %x, %v, want %x", got, err, want)
	}
}
