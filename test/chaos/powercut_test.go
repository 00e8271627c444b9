package chaos

import (
	"bytes"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/test/e2e"
)

// All nodes lose their power at once, again and again. What was synced is there, and every directory that was made.
func TestKernelPowerCut(t *testing.T) {
	for _, cache := range []bool{false, true} {
		disk := mountDisk(t, cache)
		t.Run(fmt.Sprintf("cache=%v", cache), func(t *testing.T) { // a test of its own has its files where TMPDIR says then
			t.Setenv("TMPDIR", disk.dir)
			disk.t = t
			powerCuts(t, disk)
		})
	}
}

func powerCuts(t *testing.T, disk *disk) {
	c := e2e.Up(t, nodes, "BENCHFS_STORAGE_REPLICAS=2", "BENCHFS_STORAGE_CHUNK_SIZE=65536")
	if !strings.HasPrefix(c.Dir, disk.dir) {
		t.Fatalf("the cluster is in %s, and would not notice", c.Dir)
	}
	cuts := 3
	if text := os.Getenv("POWER_CUTS"); text != "" {
		cuts = int(number(t, text))
	}
	made, seq, synced := 0, uint64(0), [blocks]uint64{}
	for cut := 0; cut < cuts; cut++ {
		f := c.Client()
		last, err := f.OpenFile("/unsynced", os.O_RDWR|os.O_CREATE, 0o644)
		if err != nil {
			t.Fatal(err)
		}
		for end := time.Now().Add(time.Second); time.Now().Before(end); made++ {
			if err := f.Mkdir(fmt.Sprintf("/%d", made), 0o755); err != nil {
				t.Fatal(err)
			}
			seq++
			writeBlock(t, f, seq, made%3 == 0, &synced)
		}
		over, wrote := make(chan struct{}), make(chan error, 1)
		// Acknowledged but unsynced data precedes the write that the cut interrupts.
		if _, err := last.WriteAt(bytes.Repeat([]byte{byte(cut + 1)}, 1<<20), 0); err != nil {
			t.Fatal(err)
		}
		marker := fmt.Sprintf("power cut %06d", cut)
		startWriter := func() {
			go func() { wrote <- overwriteUntil(over, last, bytes.Repeat([]byte(marker), 1<<16)) }()
		}
		if lostBefore := disk.lost; disk.device == nil {
			startWriter()
			time.Sleep(100 * time.Millisecond) // the assertions hold wherever the cut falls
			disk.cut(c, 0, 1, 2)
		} else if disk.cutDuringWrite(marker, startWriter, c, 0, 1, 2); disk.lost == lostBefore {
			t.Errorf("cut %d: no sector was lost from the disk's cache", cut)
		}
		close(over)
		c.Run("up", "--dir", c.Dir)
		if err := <-wrote; err != nil {
			t.Errorf("cut %d: a write that the cut interrupted: %v", cut, err)
		}
		f = c.Client()
		if entries, err := f.ReadDir("/"); err != nil || len(entries) != made+2 {
			t.Errorf("cut %d: %d entries, %v; want %d", cut, len(entries), err, made+2)
		}
		if _, err := f.ReadFile("/unsynced"); err != nil {
			t.Errorf("cut %d: what was not synced is to be old or new: %v", cut, err)
		}
		for i, floor := range synced {
			got := readBlock(t, f, i)
			if got < floor || got > seq {
				t.Errorf("cut %d: block %d has write %d, synced was %d", cut, i, got, floor)
			}
		}
		if err := f.Close(); err != nil { // who reads may have the nodes' files open, and the disk could not be unmounted
			t.Error(err)
		}
	}
	t.Logf("%d cuts of %d nodes, %d directories and %d writes, %d sectors lost from the disk's cache", cuts, nodes, made, seq, disk.lost)
}

// overwriteUntil keeps writing data at offset 0 until stop is closed.
func overwriteUntil(stop <-chan struct{}, f *client.File, data []byte) error {
	for {
		if _, err := f.WriteAt(data, 0); err != nil {
			return err
		}
		select {
		case <-stop:
			return nil
		default:
		}
	}
}

// writeBlock writes the block whose turn it is, and notes in synced that it survives.
func writeBlock(t *testing.T, f *client.FS, seq uint64, sync bool, synced *[blocks]uint64) {
	t.Helper()
	file, err := f.OpenFile("/file", os.O_RDWR|os.O_CREATE, 0o644)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	i := int(seq % blocks)
	b := blockAt(1, i)
	if _, err := file.WriteAt(b.encode(seq), b.off); err != nil {
		t.Fatal(err)
	}
	if !sync {
		return
	}
	if err := file.Sync(); err != nil {
		t.Fatal(err)
	}
	synced[i] = seq
}

func readBlock(t *testing.T, f *client.FS, i int) uint64 {
	t.Helper()
	file, err := f.Open("/file")
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	out, err := blockAt(1, i).do(t.Context(), volume.Unwrap(file), blockOp{})
	if err != nil || out.unknown {
		t.Errorf("block %d: %v, %v", i, out, err)
	}
	return out.value
}
