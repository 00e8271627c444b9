package stage

import (
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/support/treetest"
)

func TestDestinationFollowsOnlyTheVersionOfAStub(t *testing.T) {
	wd := treetest.Create(t, "dst/f=old", "dst/other=longer", "dst/"+store.WorkDirTag+"=")
	info, err := os.Stat("dst/f")
	treetest.Must(t, err, os.Link("dst/f", "outside"), os.Rename("dst/f", "dst/.benchfs/stashed"))
	version := NewStubVersion(store.NewEntry("f", info).StableVersion(), "")

	plan, err := PlanDestination(t.Context(), store.Location{Path: store.RawString(wd + "/dst")}, store.WorkDir)
	treetest.Must(t, err)
	s, err := plan.Open()
	treetest.Must(t, err, s.Probe(t.Context()))

	data := make([]byte, 3)
	read := func(name string) error {
		return s.Read(t.Context(), &wire.Blob{Path: name, Version: version, Size: 3, Len: 3}, data)
	}
	if err := read(".benchfs/stashed"); err != nil || string(data) != "old" {
		t.Errorf("read %q, %v", data, err)
	}
	for _, name := range []string{"f", "other", "../outside"} {
		err := read(name)
		if err == nil {
			t.Fatalf("%s was read", name)
		}
		if errno, text := s.Explain(name, err); errno != syscall.ESTALE || !strings.Contains(text, "/dst/"+name) {
			t.Errorf("%s: %v, %s", name, errno, text)
		}
	}
}
