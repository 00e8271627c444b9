package cluster

import (
	"errors"
	"fmt"
	"strings"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/base/vfs/faultfs"
	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

func check(t *testing.T, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

func openIdentity(t *testing.T, disk vfs.FS) *Identity {
	t.Helper()
	i, err := OpenIdentity(disk, "data", "boot", placement.Node{ID: "a"})
	check(t, err)
	return i
}

func TestIdentitySurvivesPowerFailure(t *testing.T) {
	disk := memfs.New()
	faults := faultfs.New(disk)
	i := openIdentity(t, faults)
	first := i.Self()
	check(t, i.SetTargetInstance("/t", 7), i.RecordDataLoss())
	faults.Inject(faultfs.Fault{Op: faultfs.Write, Times: 1, Err: syscall.ENOSPC})
	if i.setClusterID("c") == nil {
		t.Fatal("saved the identity on a full disk")
	}
	check(t, i.setClusterID("c")) // the retry must write it

	again := openIdentity(t, disk.Crash(1))
	before, after := i.Self(), again.Self()
	if again.ClusterID() != "c" || again.TargetInstance("/t") != 7 || after.Instance != first.Instance {
		t.Errorf("got %+v, want %+v", again.read(), i.read())
	}
	if after.MachineBoot() != before.MachineBoot() || after.MachineBoot() == first.MachineBoot() {
		t.Errorf("boot IDs %x, %x, %x: only the loss must look like a reboot", first.Boot, before.Boot, after.Boot)
	}
}

func TestInterruptedFirstStart(t *testing.T) {
	for calls := 0; ; calls++ {
		// Once the disk refuses every call, nothing is cleaned up, as after a kill.
		disk := memfs.New()
		faults := faultfs.New(disk)
		faults.Inject(faultfs.Fault{After: calls, Err: syscall.EIO})
		_, err := OpenIdentity(faults, "data", "boot", placement.Node{ID: "a"})
		openIdentity(t, disk)
		if err == nil {
			return
		}
		if calls == 100 {
			t.Fatal(err)
		}
	}
}

func TestForeignDataDirectory(t *testing.T) {
	for _, tt := range []struct{ file, text, want string }{
		{"thesis.tex", "", "not a BenchFS data directory"},
		{"identity.json", "{", ErrCorrupt.Error()},
		{"identity.json", `{"format": 1}`, "unsupported format"},
		{"identity.json", `{"node_id": "b"}`, `belongs to node "b"`},
	} {
		disk := memfs.New()
		check(t, disk.MkdirAll("data", 0o700), vfs.WriteFile(disk, "data/"+tt.file, []byte(tt.text), 0o600))
		_, err := OpenIdentity(disk, "data", "boot", placement.Node{ID: "a"})
		if files, _ := disk.ReadDir("data"); !strings.Contains(fmt.Sprint(err), tt.want) || len(files) != 1 {
			t.Errorf("got %v and %d files, want %q and 1", err, len(files), tt.want)
		}
	}
}

func TestDiscardMark(t *testing.T) {
	disk := memfs.New()
	d := &discardMark{identity: openIdentity(t, disk)}
	check(t, d.begin(wire.Position{Version: 5, Epoch: 3}))
	_, err := d.raise(wire.Position{Version: 9}, true)
	check(t, err)
	disk = disk.Crash(1)
	d = &discardMark{identity: openIdentity(t, disk)}
	mark := wire.Position{Version: 9, Epoch: 3}
	for _, p := range []wire.Position{mark, {Version: 8, Epoch: 3}, {Version: 9, Epoch: 2}} {
		if got := d.isWithin(p); got != (p == mark) {
			t.Errorf("isWithin(%+v) = %v with the mark at %+v", p, got, mark)
		}
	}
	check(t, vfs.WriteFile(disk, d.path(), make([]byte, discardMarkBytes), 0o600))
	if d.isWithin(mark) {
		t.Error("a corrupt mark is trusted")
	}
}
