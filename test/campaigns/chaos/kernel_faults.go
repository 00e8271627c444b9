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

	"github.com/benchfs/benchfs/internal/base/timing"
	"github.com/benchfs/benchfs/test/e2e"
	"github.com/benchfs/benchfs/test/support/blockdev"
	"github.com/benchfs/benchfs/test/support/tapswitch"
)

// kernelFaults require a network namespace and a block device per node.
var kernelFaults = []fault{
	{"network: node isolated", blockLinks(func(a, b int) bool { return a == 0 || b == 0 })},
	{"network: node isolated from peers", blockPeerLinks(func(a, b int) bool { return a == 0 || b == 0 })},
	{"network: majority/minority partition", blockPeerLinks(func(a, b int) bool { return a < 2 != (b < 2) })},
	{"network: bridge partition", blockPeerLinks(func(a, b int) bool { return min(a, b) < 2 && max(a, b) > 2 })},
	{"network: ring partition", blockPeerLinks(func(a, b int) bool {
		return (a+1)%netnsNodes != b && (b+1)%netnsNodes != a
	})},
	{"network: one-way partition", blockPeerLinks(func(a, b int) bool { return a == 0 && b <= 2 })},
	{"network: packet loss", impairLinks(tapswitch.Impairment{Loss: 0.05}, func(_, _ int) bool { return true })},
	{
		"network: packet delay",
		impairLinks(tapswitch.Impairment{Delay: 200 * time.Millisecond},
			func(a, b int) bool { return a == 0 || b == 0 }),
	},
	{"disk: slow", diskFault((*nemesis).slowDisk)},
	{"disk: full", diskFault((*nemesis).fillDisk)},
	{"disk: I/O errors", diskFault((*nemesis).failDisk)},
	{"disk: power cut", diskFault((*nemesis).cutPower)},
	{"disk: bit flips", diskFault((*nemesis).corruptData)},
	{"disk: wiped", diskFault((*nemesis).wipeDisk)},
	{"node decommissioned, removed and added", diskFault((*nemesis).replaceNode)},
}

// startNetnsCluster starts a cluster that supports kernelFaults.
func (n *nemesis) startNetnsCluster(env []string) {
	var dirs []string
	for i := range netnsNodes {
		n.disks = append(n.disks, mountDisk(n.t, true))
		dirs = append(dirs, n.dataDir(i))
	}
	n.c, n.network = e2e.UpNetns(n.t, dirs, env...)
}

func (n *nemesis) dataDir(i int) string { return filepath.Join(n.disks[i].dir, "data") }

// linkSelector reports whether the link from a to b is affected. Node indexes are shuffled for each
// fault; the clients always have index netnsNodes.
type linkSelector func(a, b int) bool

func blockLinks(w linkSelector) func(*nemesis) bool {
	return impairLinks(tapswitch.Impairment{Loss: 1}, w)
}

func blockPeerLinks(w linkSelector) func(*nemesis) bool {
	return blockLinks(func(a, b int) bool { return max(a, b) < netnsNodes && w(a, b) })
}

// impairLinks returns a network fault, which takes effect if any frame is dropped or delayed.
func impairLinks(t tapswitch.Impairment, w linkSelector) func(*nemesis) bool {
	return func(n *nemesis) bool {
		n.restoreRedundancy()
		ports := append(n.r.Perm(netnsNodes), netnsNodes)
		for a, from := range ports {
			for b, to := range ports {
				if a != b && w(a, b) {
					n.network.Impair(from, to, t)
				}
			}
		}

		// A fault that ends just as the failover happens delivers old requests together with the new map. A uniform
		// duration would seldom hit that second.
		if n.r.IntN(2) == 0 {
			time.Sleep(timing.MinDownAfter)
			n.sleepUpTo(1000)
		} else {
			n.sleepUpTo(8000)
		}
		return n.network.Heal() > 0
	}
}

// restoreRedundancy restarts stopped nodes and waits for full replication, so that the next fault
// is within the cluster's fault tolerance.
func (n *nemesis) restoreRedundancy() {
	n.restartNodes()
	n.awaitVoters()
	n.c.Run("cluster", "rebalance", "--timeout", "1m")
}

// diskFault wraps a fault that may destroy all data of one node.
func diskFault(do func(n *nemesis, node int) bool) func(*nemesis) bool {
	return func(n *nemesis) bool {
		n.restoreRedundancy()
		i := n.randomNode()
		n.t.Logf("injecting disk fault on node%d", i)
		effective := do(n, i)
		n.restoreRedundancy()
		return effective
	}
}

// observeWrites sleeps for a random time and reports whether node i attempted a write meanwhile.
func (n *nemesis) observeWrites(i int) bool {
	before := n.disks[i].device.Status().Writes
	n.sleepUpTo(6000)
	return n.disks[i].device.Status().Writes > before
}

func (n *nemesis) slowDisk(i int) bool {
	n.disks[i].device.Inject(blockdev.Faults{WriteDelay: 100 * time.Millisecond})
	defer n.disks[i].device.Inject(blockdev.Faults{})
	return n.observeWrites(i)
}

// fillDisk temporarily fills a node's disk. The daemon must keep running.
func (n *nemesis) fillDisk(i int) bool {
	filler := filepath.Join(n.disks[i].dir, "filler")
	n.l.diskFull.Store(true)
	n.disks[i].fill(filler)
	effective := n.observeWrites(i)
	if err := os.Remove(filler); err != nil {
		n.t.Fatal(err)
	}
	if n.c.PID(i) == 0 {
		n.t.Errorf("node%d exited because its disk was full", i)
	}
	n.restoreRedundancy()
	n.c.Run("cluster", "recommission", fmt.Sprint("node", i))
	return effective
}

// failDisk makes every write to the device fail with EIO while the daemon is running.
func (n *nemesis) failDisk(i int) bool {
	n.disks[i].device.Inject(blockdev.Faults{Offline: true})
	effective := n.observeWrites(i)
	n.kill(i)
	n.disks[i].remount()
	return effective
}

func (n *nemesis) cutPower(i int) bool {
	n.disks[i].cutPower(n.c, i)
	n.holdFault()
	return true // disk.cutPower fails the test if the cut had no effect
}

// corruptData flips bits in sectors that hold file data. It takes effect if a scrub or a read
// detects the corruption.
func (n *nemesis) corruptData(i int) bool {
	const found = "restoring corrupt chunks from replicas"
	before := strings.Count(n.c.Log(i), found)
	n.kill(i) // our read-modify-write could undo concurrent writes
	files, err := filepath.Glob(filepath.Join(n.dataDir(i), "chunks", "data*"))
	for _, name := range files {
		err = errors.Join(err, n.flipBits(name))
	}
	if err != nil || len(files) == 0 {
		n.t.Fatalf("flip bits in %v: %v", files, err)
	}
	n.restoreRedundancy()
	n.c.Run("scrub", "--wait")
	return strings.Count(n.c.Log(i), found) > before
}

func (n *nemesis) flipBits(name string) error {
	f, err := os.OpenFile(name, os.O_RDWR, 0)
	if err != nil {
		return err
	}
	defer f.Close() // Sync reports write errors
	sector := make([]byte, 4096)
	empty := make([]byte, 4096)
	for off := int64(0); off < 64<<20; off += 7 * int64(len(sector)) {
		off, err = unix.Seek(int(f.Fd()), off, unix.SEEK_DATA)
		if err != nil {
			break // no more data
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

// wipeDisk erases a node's disk and removes the node from the cluster so that it can rejoin.
func (n *nemesis) wipeDisk(i int) bool {
	effective := n.eraseNode(i)
	n.holdFault()
	n.c.Run("cluster", "remove", "--timeout", "1m", fmt.Sprint("node", i))
	return effective
}

func (n *nemesis) replaceNode(i int) bool {
	for _, verb := range []string{"decommission", "remove"} {
		n.c.Run("cluster", verb, "--timeout", "1m", fmt.Sprint("node", i))
	}
	n.eraseNode(i)
	return true
}

func (n *nemesis) eraseNode(i int) (wasRunning bool) {
	wasRunning = n.kill(i)
	if err := os.RemoveAll(n.dataDir(i)); err != nil {
		n.t.Fatal(err)
	}
	return wasRunning
}
