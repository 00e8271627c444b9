package e2e

import (
	"bytes"
	"errors"
	"fmt"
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

// BenchmarkScatteredMsync times an msync of 128 dirty pages at various distances. The mount reads through its node, as
// it would from another host.
func BenchmarkScatteredMsync(b *testing.B) {
	const pages = 128
	NeedMount(b)
	c := Up(b, 1, "BENCHFS_NETWORK_LOCAL_READS=false")
	dir := c.Mount()
	for _, strideKiB := range []int{4, 16, 128, 1024, 8192} {
		b.Run(fmt.Sprint(strideKiB, "KiB"), func(b *testing.B) {
			stride := strideKiB << 10
			f, err := os.CreateTemp(dir, "array")
			mustSucceed(b, err)
			defer f.Close()
			mustSucceed(b, f.Truncate(int64(pages*stride)))
			array, err := unix.Mmap(int(f.Fd()), 0, pages*stride, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_SHARED)
			mustSucceed(b, err)
			defer unix.Munmap(array)

			for b.Loop() {
				b.StopTimer()
				for page := range pages {
					array[page*stride]++
				}
				b.StartTimer()
				mustSucceed(b, unix.Msync(array, unix.MS_SYNC))
			}
		})
	}
	if n := c.sumLabeled(0, "benchfs_chunkstore_local_reads_total", nil); n > 0 {
		b.Errorf("%v reads have bypassed the node", n)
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

	// Only the latest open of an empty file counts, also if the kernel has just cached the attributes.
	for _, flag := range []int{os.O_RDWR, os.O_WRONLY, os.O_RDWR, os.O_WRONLY | os.O_APPEND, os.O_RDONLY} {
		fd, err := unix.Open(dir+"/empty", flag|unix.O_CREAT|unix.O_CLOEXEC, 0o644)
		mustSucceed(t, err)
		var stat unix.Stat_t
		mustSucceed(t, errors.Join(unix.Fstat(fd, &stat), unix.Close(fd)))
		if isLarge := stat.Blksize > 64<<10; isLarge != (flag&os.O_WRONLY != 0) {
			t.Errorf("the block size after an open with flags %#x is %d", flag, stat.Blksize)
		}
	}
}
