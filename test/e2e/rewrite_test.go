package e2e

import (
	"bytes"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/test/support/tier"
)

// withoutBackgroundFences leaves each deferred fence pending until some call needs it finished.
const withoutBackgroundFences = "BENCHFS_FAILPOINTS=meta.fences.before-finish=error(EIO)"

// oldContents are longer than anything that rewriteAtRandom leaves, so that a missed truncation shows.
var oldContents = bytes.Repeat([]byte("old "), 10_000)

// createOldFiles creates files named 0 to n-1 in dir, and an empty sparse one, and commits their closes.
func createOldFiles(t *testing.T, dir string, n int) {
	t.Helper()
	for i := range n {
		mustSucceed(t, os.WriteFile(fmt.Sprint(dir, "/", i), oldContents, 0o644))
	}
	mustSucceed(t, os.WriteFile(dir+"/sparse", nil, 0o644), os.Truncate(dir+"/sparse", 1<<20))
	d, err := os.Open(dir)
	mustSucceed(t, err, d.Sync(), d.Close())
}

// copyHole copies a hole of the named file to offset off of to.
func copyHole(name string, to *os.File, off int64) error {
	from, err := os.Open(name)
	if err != nil {
		return err
	}
	defer from.Close()
	_, err = unix.CopyFileRange(int(from.Fd()), nil, int(to.Fd()), &off, 5000, 0)
	return err
}

// rewriteAtRandom opens a file with O_TRUNC, makes up to three calls that seed determines, and closes the file. It
// describes what it has read in between.
func rewriteAtRandom(t *testing.T, name string, seed uint64) (seen []string) {
	t.Helper()
	r := rand.New(rand.NewPCG(seed, 0))
	f, err := os.OpenFile(name, os.O_RDWR|os.O_TRUNC, 0)
	mustSucceed(t, err)
	defer func() { mustSucceed(t, f.Close()) }()

	// Only a writable descriptor reads from the buffer.
	readOnly, err := os.Open(name)
	mustSucceed(t, err)
	defer readOnly.Close()
	readers := [...]*os.File{f, readOnly}

	steps := filepath.Base(name) + ": "
	for range r.IntN(4) {
		off := r.Int64N(10_000)
		data := strings.Repeat("new ", 1+r.IntN(2000))
		kind := r.IntN(7)
		steps += fmt.Sprintf("call %d at %d with %d bytes; ", kind, off, len(data))
		switch kind {
		case 0:
			err = f.Truncate(off)
		case 1:
			err = unix.Fallocate(int(f.Fd()), 0, off, int64(len(data)))
		case 2:
			_, err = f.WriteAt([]byte(data), off)
		case 3:
			err = copyHole(filepath.Dir(name)+"/sparse", f, off)
		default:
			_, err = f.WriteString(data)
		}
		mustSucceed(t, err)

		// A read flushes the buffer, so some calls go without.
		if r.IntN(2) == 0 {
			all, err := io.ReadAll(io.NewSectionReader(readers[r.IntN(2)], 0, 1<<20))
			mustSucceed(t, err)
			seen = append(seen, fmt.Sprintf("%s%d bytes, %d of them old, CRC %x",
				steps, len(all), 4*bytes.Count(all, []byte("old ")), crc32.ChecksumIEEE(all)))
		}
	}
	return seen
}

// Rewritten files have their new contents and none of the old, whatever happens while their fences are pending.
func TestRewrittenFilesHaveNoOldData(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	for name, disturb := range map[string]func(*testing.T, *Cluster, *Mount){
		"no fault": func(*testing.T, *Cluster, *Mount) {},
		"killed mount": func(t *testing.T, _ *Cluster, m *Mount) {
			mustSucceed(t, m.Process.Kill())
			<-m.Exited
			mustSucceed(t, m.Detach())
		},
		"restarted node": func(_ *testing.T, c *Cluster, _ *Mount) {
			c.Kill(0)
			c.Start(0)
			c.Run("up", "--dir", c.Dir) // waits until it is ready
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			const files = 100
			c := Up(t, 1, withoutBackgroundFences)
			m := c.MountForeground()
			local := t.TempDir()
			createOldFiles(t, m.Dir, files)
			createOldFiles(t, local, files)

			// The last files get one plain write. Their reports are still queued when the fault comes, so their sizes
			// must be recovered. That is not promised for a queued extension, which an fsync commits first.
			seed := tier.Seed(t)
			for i := range uint64(files - 10) {
				name := fmt.Sprint("/", i)
				compareResults(t, rewriteAtRandom(t, m.Dir+name, seed+i), rewriteAtRandom(t, local+name, seed+i))
			}
			d, err := os.Open(m.Dir)
			mustSucceed(t, err, d.Sync(), d.Close())
			for i := files - 10; i < files; i++ {
				data := bytes.Repeat([]byte("last"), i%2*i)
				mustSucceed(t, os.WriteFile(fmt.Sprint(local, "/", i), data, 0))
				mustSucceed(t, os.WriteFile(fmt.Sprint(m.Dir, "/", i), data, 0))
			}
			disturb(t, c, m)

			// The extension exposes whatever the chunk has past the end of the file.
			other := c.Client()
			for i := range files {
				name := fmt.Sprint("/", i)
				want, err := os.ReadFile(local + name)
				mustSucceed(t, err)
				if got, err := other.ReadFile(name); err != nil || !bytes.Equal(got, want) {
					t.Fatalf("%s has %d bytes, want %d: %v", name, len(got), len(want), err)
				}
				mustSucceed(t, other.Truncate(name, int64(len(oldContents))))
				expectRange(t, other, name, int64(len(want)), make([]byte, len(oldContents)-len(want)))
			}
			c.Run("fsck")
		})
	}
}

// Rewriting a small file waits for one commit, and for no fence unless another client has the file open.
func TestRewriteWaitsForNoFence(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	const files = 50
	c := Up(t, 1, withoutBackgroundFences)
	dir := c.MountForeground().Dir
	createOldFiles(t, dir, files+1)
	for i := range files {
		mustSucceed(t, os.WriteFile(fmt.Sprint(dir, "/", i), []byte("new"), 0))
	}

	// A mount that is starved of CPU loses its lease, and must then ask for the attributes, which finishes a fence.
	fences := countRPCs(c, "chunk.")["chunk.fence"]
	if fences > files/2 {
		t.Errorf("%d fences for %d files", fences, files)
	}

	reader, err := c.Client().Open(fmt.Sprint("/", files))
	mustSucceed(t, err)
	defer reader.Close()
	writer, err := os.OpenFile(fmt.Sprint(dir, "/", files), os.O_WRONLY|os.O_TRUNC, 0)
	mustSucceed(t, err)
	defer writer.Close()
	if countRPCs(c, "chunk.")["chunk.fence"] == fences {
		t.Error("the open has returned while another client could still read the old data")
	}
	if n, err := reader.ReadAt(make([]byte, 10), 0); n != 0 || err != io.EOF {
		t.Errorf("the reader got %d bytes, %v", n, err)
	}
}
