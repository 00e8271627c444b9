package e2e

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/benchfs/benchfs/test/support/tier"
)

// sharedWork is three mounts of a cluster with three nodes.
type sharedWork struct {
	*Cluster
	dirs [3]string
}

// countRequests returns what all nodes have served of the methods with the given prefixes.
func (w *sharedWork) countRequests(prefixes []string) map[string]int {
	counts := map[string]int{}
	for node := range w.Servers {
		for _, prefix := range prefixes {
			for method, n := range countNodeRPCs(w.Cluster, node, prefix) {
				counts[method] += n
			}
		}
	}
	return counts
}

// checkBudget has all mounts call op n times at once, and fails if that costs more than limit requests per call.
// Those in the background count too, up to the last that the work causes.
func (w *sharedWork) checkBudget(t *testing.T, n int, limit float64, prefixes []string, op func(rank, i int) error) {
	t.Helper()
	before := w.countRequests(prefixes)
	var ranks errgroup.Group
	for rank, dir := range w.dirs {
		ranks.Go(func() error {
			for i := range n {
				if err := op(rank, i); err != nil {
					return err
				}
			}
			d, err := os.Open(dir)
			return errors.Join(err, d.Sync(), d.Close())
		})
	}
	mustSucceed(t, ranks.Wait())
	time.Sleep(time.Second) // for deferred reports
	counts, total := w.countRequests(prefixes), 0
	for method := range counts {
		counts[method] -= before[method]
		if counts[method] == 0 {
			delete(counts, method)
		}
		total += counts[method]
	}
	each := float64(total) / float64(n*len(w.dirs))
	t.Logf("%.3f requests each: %v", each, counts)
	if each > limit {
		t.Errorf("want at most %g", limit)
	}
}

func (w *sharedWork) next(rank int) string { return w.dirs[(rank+1)%len(w.dirs)] }

// This test does not run in parallel: keepalives count too, so the slower the work, the more requests it costs.
func TestRPCBudgets(t *testing.T) {
	NeedMount(t)
	w, all := &sharedWork{Cluster: Up(t, 3)}, []string{"meta.", "chunk."}
	for i := range w.dirs {
		w.dirs[i] = w.MountForeground().Dir + "/shared"
	}
	mustSucceed(t, os.Mkdir(w.dirs[0], 0o755))

	t.Run("create", func(t *testing.T) {
		w.checkBudget(t, 500, 2.2, all, func(rank, i int) error {
			return os.WriteFile(fmt.Sprint(w.dirs[rank], "/a", rank, "-", i), nil, 0o644)
		})
	})
	t.Run("unlink", func(t *testing.T) {
		// Each name costs one reservation, however it is spelled. The rest is for batches of commits and revocations.
		w.checkBudget(t, 500, 1.6, all, func(rank, i int) error {
			return os.Remove(fmt.Sprint(w.dirs[rank], "/a", (rank+1)%len(w.dirs), "-", i))
		})
	})
	t.Run("commits for names without a pattern", func(t *testing.T) {
		w.checkBudget(t, 500, 0.5, []string{"meta.create", "meta.batch"}, func(rank, _ int) error {
			return os.WriteFile(w.dirs[rank]+"/"+rand.Text(), nil, 0o644)
		})
	})
	commits := []string{"meta.create", "meta.batch", "meta.mkdir", "meta.symlink", "meta.setattr", "meta.rename"}
	t.Run("commits to publish a file by renaming it", func(t *testing.T) {
		mustSucceed(t, os.Mkdir(w.dirs[0]+"/out", 0o755))
		name := func(rank, i int) string { return fmt.Sprint("/out/", rank, "-", i%200) } // the second half replaces
		w.checkBudget(t, 400, 1, commits, func(rank, i int) error {
			tmp := w.dirs[rank] + "/out/" + rand.Text()
			return errors.Join(os.WriteFile(tmp, fmt.Append(nil, i), 0o600), os.Chmod(tmp, 0o644),
				syscall.Rename(tmp, w.dirs[rank]+name(rank, i)))
		})
		for i := 200; i < 400; i++ {
			if got, err := os.ReadFile(w.next(i) + name(i%3, i)); err != nil || string(got) != fmt.Sprint(i) {
				t.Fatalf("version %d reads as %q, %v", i, got, err)
			}
		}
	})
	t.Run("commits for a directory and a symlink", func(t *testing.T) {
		mustSucceed(t, os.Mkdir(w.dirs[0]+"/runs", 0o755))
		w.checkBudget(t, 400, 0.7, commits, func(rank, i int) error {
			name := fmt.Sprint(w.dirs[rank], "/runs/", rank, "-", i)
			return errors.Join(os.Mkdir(name, 0o755), os.Symlink("target", name+".link"))
		})
		var st syscall.Stat_t
		if err := syscall.Stat(w.dirs[0]+"/runs", &st); err != nil || st.Nlink != 2+3*400 {
			t.Errorf("the parent has %d links, %v", st.Nlink, err)
		}
	})
	t.Run("create and stat", func(t *testing.T) {
		w.checkBudget(t, 300, 3.5, all, func(rank, i int) error {
			name := fmt.Sprint("/b", rank, "-", i)
			err := os.WriteFile(w.dirs[rank]+name, nil, 0o644)
			_, statErr := os.Stat(w.next(rank) + name)
			return errors.Join(err, statErr)
		})
	})
	t.Run("create in a directory that another has made", func(t *testing.T) {
		for rank := range w.dirs {
			name := fmt.Sprint(w.next(rank), "/own", rank)
			mustSucceed(t, os.Mkdir(name, 0o755), syscall.Stat(name, &syscall.Stat_t{}))
		}
		w.checkBudget(t, 1000, 0.5, all, func(rank, i int) error {
			return os.WriteFile(fmt.Sprint(w.dirs[rank], "/own", rank, "/", i), nil, 0o644)
		})
	})
	t.Run("append", func(t *testing.T) {
		const lines = 1000
		var logs [3]*os.File
		for i, dir := range w.dirs {
			var err error
			logs[i], err = os.OpenFile(dir+"/log", os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
			mustSucceed(t, err)
			defer logs[i].Close()
		}
		w.checkBudget(t, lines, 1.1, all, func(rank, i int) error {
			_, err := fmt.Fprintln(logs[rank], rank, i)
			return err
		})
		log, err := os.ReadFile(w.dirs[0] + "/log")
		var next [3]int
		for line := range strings.Lines(string(log)) {
			rank := min(int(line[0]-'0'), 2)
			next[rank]++
			if line != fmt.Sprintln(rank, next[rank]-1) {
				t.Fatalf("line %d of mount %d is %q", next[rank]-1, rank, line)
			}
		}
		if err != nil || next != [3]int{lines, lines, lines} {
			t.Errorf("the log has %v lines, %v", next, err)
		}
	})
	t.Run("rewrite and read", func(t *testing.T) {
		w.checkBudget(t, 100, 8, all, func(rank, i int) error {
			name, want := fmt.Sprint("/c", rank), bytes.Repeat(fmt.Append(nil, i), 1000)
			err := os.WriteFile(w.dirs[rank]+name, want, 0o644)
			if got, readErr := os.ReadFile(w.next(rank) + name); readErr != nil || !bytes.Equal(got, want) {
				return fmt.Errorf("version %d reads as %.20q, %w", i, got, readErr)
			}
			return err
		})
	})
	t.Run("read again", func(t *testing.T) {
		tier.Require(t, tier.Long) // package volume tests the same in virtual time
		const files = 2000
		for i := range files {
			mustSucceed(t, os.WriteFile(fmt.Sprint(w.dirs[0], "/d", i), []byte("sample"), 0o644))
		}
		read := func(rank, i int) error {
			f, err := os.Open(fmt.Sprint(w.dirs[rank], "/d", i))
			_, readErr := io.ReadAll(f)
			return errors.Join(err, readErr, f.Close())
		}
		w.checkBudget(t, files, 1, all[:1], read)
		time.Sleep(10 * time.Minute) // far beyond the leases
		w.checkBudget(t, files, 0.01, all[:1], read)
	})
}
