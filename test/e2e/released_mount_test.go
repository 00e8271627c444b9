package e2e

import (
	"errors"
	"os"
	"os/exec"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/internal/volume/attached"
	"github.com/benchfs/benchfs/internal/volume/stub"
	"github.com/benchfs/benchfs/rpc/wire"
)

// An attachment stands in for the destination, so that no drain or fill moves the files meanwhile.
func TestReleasedFilesThroughMountsAndCommands(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c, dir, ctx := Up(t, 1), t.TempDir(), t.Context()
	a, b := c.Mount(), c.Mount()
	sh := func(script string) {
		t.Helper()
		out, err := exec.Command("sh", "-exc", "cd $0; A=$1; B=$2; "+script, dir, a, b).CombinedOutput()
		if err != nil {
			t.Fatalf("%v: %s", err, out)
		}
	}
	sh(`mkdir dst; head -c 5000000 /dev/urandom >data; cp /bin/true dst
		for f in read appended cut punched replaced unlinked mapped gone; do ln data dst/$f; done`)
	c.Run("attach", "--fill", "none", dir+"/dst:/dst")
	defer c.Try("detach", "/dst")

	v := volume.Unwrap(c.Client())
	at := command.At{Dir: posix.RootIno, Path: "dst"}
	id, err := v.Xattr(ctx, &wire.XattrRequest{At: at, Name: posix.XattrAttachment})
	mustSucceed(t, err)
	tree := &attached.Tree{Cluster: v.Cluster, ID: wire.AttachmentID(id.Value)}
	for e, err := range tree.Entries(ctx, ".") {
		mustSucceed(t, err)
		entry := command.ImportEntry{Name: e.Name, Mode: e.Mode, Size: e.Size}
		entry.Stub = posix.Stub{Source: string(tree.ID), Path: e.Name, Version: e.Version}
		_, err = stub.Import(ctx, v, posix.RootIno, []command.ImportEntry{entry})
		mustSucceed(t, err)
	}

	c.Run("get", "/read", dir+"/got")
	sh(`cmp got data; $A/true; cmp $A/read data; cp $A/read $A/copy; cmp $B/copy data
		tar -C $B -cS read | tar -xO | cmp - data
		change() { cmp $B/$1 data; cp data want; for f in $A/$1 want; do eval "$2"; done; cmp $B/$1 want; }
		change appended 'echo more >>$f'; change cut 'truncate -s 5000 $f'
		change punched 'fallocate -p -o 100 -l 1M $f'; change replaced 'echo new >$f'
		exec 3<>$A/unlinked; rm $B/unlinked; head -c 1 data >&3; cmp /dev/fd/3 data`)

	f, err := os.OpenFile(a+"/mapped", os.O_RDWR, 0)
	mustSucceed(t, err)
	defer f.Close()
	pages, err := unix.Mmap(int(f.Fd()), 0, 1<<20, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
	mustSucceed(t, err)
	pages[70000]++
	mustSucceed(t, errors.Join(unix.Msync(pages, unix.MS_SYNC), unix.Munmap(pages)))
	sh(`cmp -l $B/mapped data >changes 2>&1 || [ $? = 1 ]
		[ "$(awk '{ print $1 }' changes)" = 70001 ]; rm dst/gone`)

	if _, err := os.ReadFile(a + "/gone"); !errors.Is(err, unix.EIO) {
		t.Errorf("reading a file whose copy is gone: %v, want EIO", err)
	}
	if _, stderr, _ := c.Try("cat", "/gone"); !strings.Contains(stderr, dir+"/dst/gone") {
		t.Errorf("%q does not name the copy", stderr)
	}
	if totals, err := stub.Count(ctx, v); err != nil || totals.Files != 3 {
		t.Errorf("%+v, %v: want the three unchanged files to stay released", totals, err)
	}
}

func TestJobExplainsErrorOfReleasedFile(t *testing.T) {
	NeedMount(t)
	j := newLocalJob(t)
	j.runScript(0, "--attach in:/data:rw --attach-fill none", `ls -l data; rm $H/in/a; fails Input/output cat data/a`)
	j.expect("log", "read failed: the file's only copy is outside the cluster: '"+j.dir+"/in/a'")
}
