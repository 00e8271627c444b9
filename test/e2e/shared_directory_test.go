package e2e

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"syscall"
	"testing"
)

// Three mounts have creates, renames and unlinks queued in one directory when the leader dies.
func TestSharedDirectorySurvivesLeaderCrash(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 3)
	dirs := []string{c.Mount() + "/d", c.Mount() + "/d", c.Mount() + "/d"}
	mustSucceed(t, os.Mkdir(dirs[0], 0o755))
	leader, killed := findLeader(t, c), make(chan struct{})
	var warm, done sync.WaitGroup
	kept := make([][]string, len(dirs))
	for rank, dir := range dirs {
		warm.Add(1)
		done.Go(func() {
			markWarm := sync.OnceFunc(warm.Done)
			defer markWarm()
			for round, left := 0, 2; left > 0; round++ {
				names, err := createAndThin(dir, fmt.Sprint("r", rank, ".", round, "."))
				kept[rank] = append(kept[rank], names...)
				if err != nil {
					t.Errorf("rank %d, round %d: %v", rank, round, err)
					return
				}
				if round == 2 {
					markWarm()
				}
				select {
				case <-killed:
					left--
				default:
				}
			}
		})
	}
	warm.Wait()
	c.Kill(leader)
	close(killed)
	done.Wait()
	want := slices.Sorted(slices.Values(slices.Concat(kept...)))
	for rank, dir := range dirs {
		f, err := os.Open(dir)
		mustSucceed(t, err)
		got, err := f.Readdirnames(0)
		mustSucceed(t, err, f.Sync(), f.Close()) // fsync reports lost changes
		slices.Sort(got)
		if !slices.Equal(got, want) {
			t.Errorf("mount %d lists %d names, which differ from the %d that were kept", rank, len(got), len(want))
		}
	}
}

// createAndThin publishes numbered files, removes every other one, and returns the names of the rest.
func createAndThin(dir, prefix string) (kept []string, err error) {
	const files = 200
	for i := range files {
		name := fmt.Sprint(dir, "/", prefix, i)
		f, err := os.OpenFile(name+".tmp", os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o644)
		if err != nil {
			return nil, err
		}
		if err := errors.Join(f.Close(), syscall.Rename(name+".tmp", name)); err != nil {
			return nil, err
		}
	}
	for i := 0; i < files; i += 2 {
		err = errors.Join(err, syscall.Unlink(fmt.Sprint(dir, "/", prefix, i)))
		kept = append(kept, fmt.Sprint(prefix, i+1))
	}
	return kept, err
}

// Two mounts take turns to write files under hashed names, move them to another directory, and remove each other's.
// Hardly any of those calls may wait for a commit.
func TestSharedDirectoriesQueueAnyName(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	const files = 600
	c := Up(t, 1)
	mounts := []string{c.Mount(), c.Mount()}
	err := errors.Join(os.Mkdir(mounts[0]+"/tmp", 0o755), os.Mkdir(mounts[0]+"/out", 0o755))
	var names []string
	for i := 0; i < files && err == nil; i++ {
		names = append(names, fmt.Sprintf("/out/%x", sha256.Sum256(fmt.Append(nil, i))))
		temporary := mounts[i%2] + "/tmp/" + filepath.Base(names[i])
		err = errors.Join(os.WriteFile(temporary, nil, 0o644), syscall.Rename(temporary, mounts[i%2]+names[i]))
	}
	for i := 0; i < files && err == nil; i++ {
		err = syscall.Unlink(mounts[1-i%2] + names[i])
	}
	if err := errors.Join(err, syscall.Rmdir(mounts[0]+"/tmp"), syscall.Rmdir(mounts[1]+"/out")); err != nil {
		t.Fatal(err)
	}
	for _, method := range []string{"meta.create", "meta.rename", "meta.unlink"} {
		n := countRPCs(c, method)[method]
		t.Logf("%d calls of %s", n, method)
		if n > files/2 {
			t.Errorf("%d calls of %s for %d files", n, method, files)
		}
	}
}

// A consumer removes more entries than its lagging size of the directory has counted.
func TestConsumerEmptiesSharedDirectory(t *testing.T) {
	NeedMount(t)
	t.Parallel()
	c := Up(t, 1)
	producer := c.MountForeground().Dir + "/queue/"
	consumer := c.MountForeground().Dir + "/queue/"
	mustSucceed(t, os.Mkdir(producer, 0o755))

	const rounds, files = 12, 40
	for round := range rounds {
		for i := range files {
			mustSucceed(t, os.WriteFile(fmt.Sprint(producer, round, "-", i), nil, 0o644))
		}
		for i := range files {
			mustSucceed(t, os.Remove(fmt.Sprint(consumer, round, "-", i)))
			_, err := os.Stat(consumer)
			mustSucceed(t, err)
		}
	}
}
