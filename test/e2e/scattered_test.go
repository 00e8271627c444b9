package e2e

import (
	"bytes"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/test/support/tier"
)

// Two mounts store to random rows of one array. Some rows stay holes.
func TestScatteredPagesAreWrittenInBatches(t *testing.T) {
	NeedMount(t)
	if RunInOwnProcess(t) {
		return
	}
	t.Run("rows that share pages", func(t *testing.T) { checkScatteredRows(t, 4000, 3000) })
	t.Run("distant rows", func(t *testing.T) { checkScatteredRows(t, 600, 80_000) })
}

// checkScatteredRows stores to the start of each row, in an array whose rows begin every stride bytes.
func checkScatteredRows(t *testing.T, rows, stride int) {
	const rowBytes = 3000
	c := Up(t, 1)
	want := make([]byte, rows*stride)
	var files [2]lockFile
	var arrays [2][]byte
	for i := range files {
		files[i] = openLockFile(t, c.Mount()+"/array")
		mustSucceed(t, files[i].Truncate(int64(len(want))))
		array, err := unix.Mmap(int(files[i].Fd()), 0, len(want), unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
		mustSucceed(t, err)
		defer unix.Munmap(array)
		arrays[i] = array
	}

	random := rand.New(rand.NewPCG(tier.Seed(t), 0))
	stored := 0
	for row := range rows {
		if owner := random.IntN(5); owner < len(arrays) {
			data := bytes.Repeat([]byte{byte(1 + row%255)}, rowBytes)
			copy(arrays[owner][row*stride:], data)
			copy(want[row*stride:], data)
			stored++
		}
	}
	var flushes sync.WaitGroup
	for _, array := range arrays {
		flushes.Go(func() {
			if err := unix.Msync(array, unix.MS_SYNC); err != nil {
				t.Error(err)
			}
		})
	}
	flushes.Wait()

	writes := countRPCs(c, "chunk.write")["chunk.write"]
	t.Logf("%d rows have taken %d writes", stored, writes)
	if writes > stored/4 {
		t.Errorf("want at most %d", stored/4)
	}
	got, err := os.ReadFile(c.Mount() + "/array")
	if err != nil || !bytes.Equal(got, want) {
		t.Errorf("the array differs from what was stored; error %v", err)
	}
}

// Python fills a buffer of st_blksize after each seek, and empties one of that size with each write. glibc
// allocates one for each directory that it lists.
func TestBlockSizeSuitsReadersAndWriters(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	mustSucceed(t, c.Client().WriteFile("/closed", []byte("data"), 0o644))
	dir := c.Mount()
	waitFor(t, "the block size of a closed file", func() bool {
		return strings.TrimSpace(sh(t, dir, "stat -c %o closed")) == "32768"
	})
	got := sh(t, dir, "exec 3>f; stat -c %o f; echo data >&3; stat -c '%o %s' f; stat -c %o .")
	if want := "1048576\n65536 5\n32768"; strings.TrimSpace(got) != want {
		t.Errorf("stat prints %q, want %q", got, want)
	}

	// A program that creates a file with "w+" may go on to seek and read in it.
	got = sh(t, dir, "exec 3<>g; stat -c %o g; exec 3>&-; stat -c %o g")
	for size := range strings.FieldsSeq(got) {
		if size != "65536" && size != "32768" {
			t.Errorf("the block size of an empty file that is not open write-only is %s", size)
		}
	}
}
