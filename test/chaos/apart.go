package chaos

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/test/blockdev"
	"github.com/benchfs/benchfs/test/e2e"
	"github.com/benchfs/benchfs/test/tapswitch"
)

// machineFaults need nodes with a network and a disk each.
var machineFaults = []fault{
	{"network: node cut off", cut(func(a, b int) bool { return a == 0 || b == 0 })},
	{"network: node cut off from all but clients", cutNodes(func(a, b int) bool { return a == 0 || b == 0 })},
	{"network: halves", cutNodes(func(a, b int) bool { return a < 2 != (b < 2) })},
	{"network: halves and a bridge", cutNodes(func(a, b int) bool { return min(a, b) < 2 && max(a, b) > 2 })},
	{"network: ring", cutNodes(func(a, b int) bool { return (a+1)%nodesApart != b && (b+1)%nodesApart != a })},
	{"network: one way cut", cutNodes(func(a, b int) bool { return a == 0 && b <= 2 })},
	{"network: frames lost", disturb(tapswitch.Impairment{Loss: 0.05}, func(_, _ int) bool { return true })},
	{"network: frames late", disturb(tapswitch.Impairment{Delay: 200 * time.Millisecond}, func(a, b int) bool { return a == 0 || b == 0 })},
	{"disk: slow", onDisk((*nemesis).slowDisk)},
	{"disk: full", onDisk((*nemesis).fillDisk)},
	{"disk: fails", onDisk((*nemesis).failDisk)},
	{"disk: power cut", onDisk((*nemesis).cutPower)},
	{"disk: bits turned", onDisk((*nemesis).rot)},
	{"disk: emptied", onDisk((*nemesis).wipe)},
	{"node drained, removed and added", onDisk((*nemesis).exchange)},
}

// upApart starts a cluster for them.
func (n *nemesis) upApart(env []string) {
	var dirs []string
	for i := range nodesApart {
		n.disks = append(n.disks, mountDisk(n.t, true))
		dirs = append(dirs, n.dataDir(i))
	}
	n.c, n.wires = e2e.UpApart(n.t, dirs, env...)
}

func (n *nemesis) dataDir(i int) string { return filepath.Join(n.disks[i].dir, "data") }

// ways picks the ways from a to b that are troubled. Nodes draw their numbers each time; the clients have nodesApart.
type ways func(a, b int) bool

func cut(w ways) func(*nemesis) bool { return disturb(tapswitch.Impairment{Loss: 1}, w) }

func cutNodes(w ways) func(*nemesis) bool {
	return cut(func(a, b int) bool { return max(a, b) < nodesApart && w(a, b) })
}

// disturb returns a fault of the network, which bites when frames have met it.
func disturb(t tapswitch.Impairment, w ways) func(*nemesis) bool {
	return func(n *nemesis) bool {
		n.whole()
		ports := append(n.r.Perm(nodesApart), nodesApart)
		for a, from := range ports {
			for b, to := range ports {
				if a != b && w(a, b) {
					n.wires.Impair(from, to, t)
				}
			}
		}
		n.rest(8000)
		return n.wires.Heal() > 0
	}
}

// whole returns when all copies are there, so that one more fault is one that the cluster has promised to survive.
func (n *nemesis) whole() {
	n.up()
	n.awaitVotes()
	n.c.Run("cluster", "rebalance", "--timeout", "1m")
}

// onDisk returns a fault that may cost all that one node has.
func onDisk(do func(n *nemesis, node int) bool) func(*nemesis) bool {
	return func(n *nemesis) bool {
		n.whole()
		i := n.any()
		n.t.Logf("it hits node%d", i)
		bit := do(n, i)
		n.whole()
		return bit
	}
}

// written lets some time pass, and reports whether node i has tried to write meanwhile.
func (n *nemesis) written(i int) bool {
	before := n.disks[i].device.Status().Writes
	n.rest(6000)
	return n.disks[i].device.Status().Writes > before
}

func (n *nemesis) slowDisk(i int) bool {
	n.disks[i].device.Inject(blockdev.Faults{WriteDelay: 100 * time.Millisecond})
	defer n.disks[i].device.Inject(blockdev.Faults{})
	return n.written(i)
}

// fillDisk leaves a node no room for a time, which it has to survive.
func (n *nemesis) fillDisk(i int) bool {
	filler := filepath.Join(n.disks[i].dir, "filler")
	n.l.full.Store(true)
	n.disks[i].fill(filler)
	bit := n.written(i)
	if err := os.Remove(filler); err != nil {
		n.t.Fatal(err)
	}
	if n.c.PID(i) == 0 {
		n.t.Errorf("node%d has ended because its disk was full", i)
	}
	n.whole()
	n.c.Run("cluster", "undrain", fmt.Sprint("node", i))
	return bit
}

// failDisk has a device answer every write with EIO while the daemon goes on.
func (n *nemesis) failDisk(i int) bool {
	n.disks[i].device.Inject(blockdev.Faults{Offline: true})
	bit := n.written(i)
	n.kill(i)
	n.disks[i].remount()
	return bit
}

func (n *nemesis) cutPower(i int) bool {
	n.disks[i].cut(n.c, i)
	n.suffer()
	return true // or cut has failed
}

// rot turns a bit in some of the sectors that hold file data, and bites when a scrub or a reader has found one.
func (n *nemesis) rot(i int) bool {
	const found = "damaged chunks are copied anew"
	before := strings.Count(n.c.Log(i), found)
	n.kill(i) // or what it writes meanwhile would be put back
	files, err := filepath.Glob(filepath.Join(n.dataDir(i), "chunks", "data*"))
	for _, name := range files {
		err = errors.Join(err, n.turnBits(name))
	}
	if err != nil || len(files) == 0 {
		n.t.Fatalf("turn bits in %v: %v", files, err)
	}
	n.whole()
	n.c.Run("scrub", "--wait")
	return strings.Count(n.c.Log(i), found) > before
}

func (n *nemesis) turnBits(name string) error {
	f, err := os.OpenFile(name, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer f.Close() // Sync has the last word
	sector, empty := make([]byte, 4096), make([]byte, 4096)
	for off := int64(0); off < 64<<20; off += 7 * int64(len(sector)) {
		if off, err = unix.Seek(int(f.Fd()), off, unix.SEEK_DATA); err != nil {
			break // there is no more
		}
		if _, err := f.ReadAt(sector, off); err != nil {
			return err
		}
		if !bytes.Equal(sector, empty) {
			sector[off/4096%4096] ^= 1
			if _, err := f.WriteAt(sector, off); err != nil {
				return err
			}
		}
	}
	return f.Sync()
}

// wipe empties a node's disk, and has the cluster forget it so that it can join anew.
func (n *nemesis) wipe(i int) bool {
	bit := n.empty(i)
	n.suffer()
	n.c.Run("cluster", "remove", "--timeout", "1m", fmt.Sprint("node", i))
	return bit
}

func (n *nemesis) exchange(i int) bool {
	for _, verb := range []string{"drain", "remove"} {
		n.c.Run("cluster", verb, "--timeout", "1m", fmt.Sprint("node", i))
	}
	n.empty(i)
	return true
}

func (n *nemesis) empty(i int) (ran bool) {
	ran = n.kill(i)
	if err := os.RemoveAll(n.dataDir(i)); err != nil {
		n.t.Fatal(err)
	}
	return ran
}
