package e2e

import (
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/test/support/tier"
)

func TestWritableAttachmentInJob(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.run(0, `sh -ec '`+makeDataset+`; mkdir -p in/pkg in/gone in/t/u; echo x=1 >in/pkg/m.py; ln -s large in/link
		echo t >in/t/u/f; chmod a-w in/pkg/m.py in/pkg; cp -a in want'`)
	defer sh(t, j.dir, "chmod -R u+w in want")

	const flags = "--attach in:/data:rw --attach want:/ro --attach-fill none --drain out --stage-out plain:/links"
	j.runScript(0, flags, `
		tar cf $H/tar data/t; benchfs fill /data/d; fails Read-only touch ro/new
		mv $H/in/gone $H/away; fails Input/output ls data/gone; mv $H/away $H/in/gone
		describe() { all=$(find $1 -mindepth 1 -printf '%P %M %T@ %l\n'); echo "$all" | sort; }
		got=$(describe data/d); [ "$got" = "$(describe ro/d)" ]

		export PYTHONPATH=data PYTHONDONTWRITEBYTECODE=; python3 -c 'import pkg.m'
		python3 -v -c 'import pkg.m' 2>&1 | grep 'code object from.*data/pkg/__pycache__'
		echo y=2 >>data/pkg/m.py; python3 -c 'from pkg.m import x, y'
		rmdir data/gone; mv data/large data/d .; ln data/a a; mkdir links; ln -s ../data/t/u links/u`)
	j.expect("log", "/in/gone': changed or removed")
	j.expect("log", "SRC:/DIR:rw")
	sh(t, j.dir, "diff -r want in && diff -r in/d out/d && cmp in/large out/large && cmp in/a out/a && "+
		"[ ! -e out/data ] && [ -L plain/u ]")
}

// The creates bring delegations of both directories, under which a mount would acknowledge a rename at once.
func TestWritableAttachmentFetchesBeforeRename(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.run(0, "sh -ec 'mkdir in/d; seq 20 | split -l 1 - in/d/'")
	j.runScript(0, "--attach in:/data:rw", `mkdir out; for i in $(seq 50); do : >data/d/$i; : >out/$i; done
		mv data/d/a* out; sync out; [ $(cat out/a* | wc -l) = 20 ]`)
}

func TestWritableAttachmentSurvivesSalvage(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.run(0, "sh -ec 'mkdir in/d; echo f >in/d/f'")
	const flags = "--attach-fill none --stage-out out --attach in:/data"
	j.runScript(1, "--scratch scratch "+flags+":rw", "echo new >data/new; echo r >r; rm -r $H/out; touch $H/out")
	mustSucceed(t, os.Remove(j.dir+"/out"))

	j.runScript(1, "--salvage scratch/* "+flags, "true")
	j.expect("log", "earlier job's changes")
	j.runScript(0, "--salvage scratch/* "+flags+":rw", "grep new data/new; diff -r -x new data $H/in")
}

func TestWritableAttachmentOnStandingCluster(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 3)
	var isDown atomic.Bool
	b := &numberedBucket{objects: 3000, status: func(*http.Request) int {
		if isDown.Load() {
			return http.StatusInsufficientStorage
		}
		return 0
	}}
	if tier.Is(tier.Long) {
		b.objects = 300_000
	}
	server := httptest.NewServer(b)
	defer server.Close()
	const env = "AWS_REGION=us-east-1 AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b AWS_ENDPOINT_URL="
	for entry := range strings.FieldsSeq(env + server.URL) {
		c.Setenv(entry)
	}
	for _, dir := range []string{"/data", "/unused"} {
		c.Run("attach", "--fill", "none", "s3://data/set:"+dir+":rw")
		defer c.Try("detach", "--discard-changes", dir)
	}
	c.Run("fsck")
	one, two := c.Mount(), c.Mount()

	// An outage is neither an empty directory nor final, and a detach needs no source.
	isDown.Store(true)
	sh(t, c.Mount("-o", "timeout=2"), "{ ! ls data 2>&1; } | grep Input/output")
	c.Run("detach", "--discard-changes", "/unused")
	isDown.Store(false)

	sh(t, one, fmt.Sprintf(`set -ex; B=%s
		rm data/00000000 & echo x >>$B/data/00000001; wait $!
		[ $(ls -U $B/data | wc -l) = %d ]; [ $(cat data/00000001) = 00000001x ]
		flock data/00000002 sh -c "! flock -n $B/data/00000002 true"
		mv data/00000003 moved; ln data/00000004 linked`, two, b.objects-1))
	isDown.Store(true)
	c.Run("detach", "--discard-changes", "/data")
	sh(t, two, "[ ! -e data ] && [ $(cat moved linked) = 0000000300000004 ]")
}

func TestWritableAttachmentOutlivesItsProcess(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	fsys := c.Client()
	dir := t.TempDir()
	sh(t, dir, "mkdir -p in/sub other; printf a >in/a; printf b >in/b; printf c >in/sub/c")
	checkRefused := func(want string, args ...string) {
		t.Helper()
		if _, stderr, code := c.Try(args...); code != 1 || !strings.Contains(stderr, want) {
			t.Errorf("%q: exit status %d, want 1 and %q: %s", args, code, want, stderr)
		}
	}

	for _, signal := range []syscall.Signal{syscall.SIGTERM, syscall.SIGKILL} {
		top := "/" + signal.String()
		arg := dir + "/in:" + top + ":rw"
		first := c.Command("attach", "--foreground", "--fill", "none", arg)
		mustSucceed(t, first.Start())
		defer func() { _ = first.Process.Kill() }()
		defer c.Try("detach", "--discard-changes", top)
		(&localJob{t: t}).await("the attachment", func() bool {
			return fsys.WriteFile(top+"/a", []byte("changed"), 0o644) == nil
		})
		mustSucceed(t, first.Process.Signal(signal))
		_ = first.Wait()

		checkRefused("--discard-changes", "detach", top)
		checkRefused("its source is", "attach", dir+"/other:"+top+":rw")
		sh(t, dir, "mv in away; mkdir in")
		checkRefused("has been replaced", "attach", arg)
		sh(t, dir, "rmdir in; mv away in")
		c.Run("attach", "--fill", "none", arg)
	}

	for _, top := range []string{"/terminated", "/killed"} {
		for name, want := range map[string]string{"/a": "changed", "/b": "b", "/sub/c": "c"} {
			checkContents(t, fsys, top+name, []byte(want))
		}
	}
}

func TestWritableAttachmentWithRestrictedCredentials(t *testing.T) {
	t.Parallel()
	c := Up(t, 1)
	owner := c.Client()
	dir := t.TempDir()
	sh(t, dir, "mkdir sub; printf data >sub/f; chmod 755 . sub; chmod 644 sub/f")
	c.Run("attach", "--fill", "none", dir+":/data:rw")
	defer c.Try("detach", "--discard-changes", "/data")
	mustSucceed(t, owner.Chmod("/data", 0o711), owner.Chmod("/data/sub/f", 0o666))

	// A stub opens the whole source, so it takes the right to read the top.
	other := dialAs(t, c, issue(c, "other", "--user", "4000", "--groups", "4000"))
	if _, err := other.ReadFile("/data/sub/f"); !errors.Is(err, syscall.EACCES) {
		t.Errorf("read below an unreadable top: %v, want EACCES", err)
	}
	mustSucceed(t, owner.Chmod("/data", 0o777))
	confined := dialAs(t, c, issue(c, "confined", "--user", "4000", "--groups", "4000", "--subdir", "/data/sub"))
	if _, err := confined.ReadFile("/f"); !errors.Is(err, syscall.EACCES) {
		t.Errorf("read with the top out of reach: %v, want EACCES", err)
	}
	checkContents(t, other, "/data/sub/f", []byte("data"))
	mustSucceed(t, other.Truncate("/data/sub/f", 2))
	checkContents(t, owner, "/data/sub/f", []byte("da"))

	// With the key, these clients could supply the contents of any file.
	if _, err := other.Getxattr("/data", posix.XattrAttachmentKey); !errors.Is(err, syscall.EACCES) {
		t.Errorf("another user reads the key: %v, want EACCES", err)
	}
	if err := other.Setxattr("/data", posix.XattrAttachmentKey, []byte("{}"), 0); !errors.Is(err, syscall.EPERM) {
		t.Errorf("another user replaces the key: %v, want EPERM", err)
	}
	reader := dialAs(t, c, issue(c, "reader", "--read-only"))
	if _, err := reader.Getxattr("/data", posix.XattrAttachmentKey); !errors.Is(err, syscall.EROFS) {
		t.Errorf("a read-only host reads the key: %v, want EROFS", err)
	}
}

func TestSyncSkipsReservedXattrs(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	names := []string{posix.XattrAttachmentKey, posix.XattrSyncStatePrefix + "source0"}
	for _, name := range names {
		err := syscall.Setxattr(dir, name, []byte("{}"), 0)
		if errors.Is(err, syscall.EOPNOTSUPP) {
			t.Skip("the temporary directory does not support extended attributes")
		}
		mustSucceed(t, err)
	}

	c := Up(t, 1)
	c.Run("sync", dir, ":/copy")
	fsys := c.Client()
	for _, name := range names {
		if _, err := fsys.Getxattr("/copy", name); !errors.Is(err, syscall.ENODATA) {
			t.Errorf("read %s of the copy: %v, want ENODATA", name, err)
		}
	}
}

// With allow_other, another user could do this, and would then own all that the source has.
func TestMountCannotAttach(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(0, "--attach in:/data:rw", `mkdir mine
		refused() { fails 'not permitted' python3 -c "from os import *; a = 'user.benchfs.attachment'; $1"; }
		refused 'setxattr("mine", a, getxattr("data", a))'
		refused 'removexattr("data", a)'
		refused 'getxattr("data", a + ".key")'
		refused 'setxattr("data", a + ".key", b"{}")'
		refused 'getxattr(".", "user.benchfs.staged.source0")'
		refused 'setxattr(".", "user.benchfs.staged.source0", b"{}")'

		# A modified client could do all that with any certificate.
		cp $BENCHFS_SECRET_FILE mine/secret
		fails 'secret of a job' benchfs tls issue mine guest --read-only`)
}
