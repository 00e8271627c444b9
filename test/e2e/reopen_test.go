package e2e

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"testing"

	"golang.org/x/sync/errgroup"
)

// appendLine does what "echo >>name" does.
func appendLine(name, line string) error {
	f, err := os.OpenFile(name, os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	if err != nil {
		return err
	}
	return errors.Join(writeText(f, line), f.Close())
}

func TestReopenBudgets(t *testing.T) {
	NeedMount(t)
	w := &sharedWork{Cluster: Up(t, 3)}
	for i := range w.dirs {
		w.dirs[i] = w.MountForeground().Dir
	}
	w.Run("mkdir", "/three")
	w.Run("layout", "set", "--replicas", "3", "/three")

	t.Run("own log", func(t *testing.T) {
		w.checkBudget(t, 300, 1.3, []string{"meta.", "chunk."}, func(mount, _ int) error {
			return appendLine(fmt.Sprint(w.dirs[mount], "/own", mount), "line\n")
		})
	})

	// A line takes the append, and a request for the size that the kernel fetches to check permissions.
	t.Run("shared log", func(t *testing.T) {
		// After concurrent creates, a directory's dentries are not cached for a while, and each open would ask twice.
		w.Run("mkdir", "/one")
		w.Run("touch", "/one/log")
		w.checkBudget(t, 400, 2.4, []string{"meta.", "chunk."}, func(mount, _ int) error {
			return appendLine(w.dirs[mount]+"/one/log", "line\n")
		})
		wantContents(t, w.dirs[0], "one/log", strings.Repeat("line\n", 3*400))
	})

	t.Run("leader with eight ranks per mount and three replicas", func(t *testing.T) {
		// The requests of the ranks' first opens vary widely in number. There are enough lines for that not to matter.
		const ranks, lines = 8, 150
		var closed atomic.Int64
		appendLines := func(mount, _ int) error {
			var all errgroup.Group
			name := w.dirs[mount] + "/three/log"
			for range ranks {
				all.Go(func() error {
					if err := appendLine(name, "line\n"); err != nil {
						return err
					}
					want := closed.Add(5)
					info, err := os.Stat(name)
					if err == nil && info.Size() < want {
						return fmt.Errorf("size %d after %d bytes were closed", info.Size(), want)
					}
					return err
				})
			}
			return all.Wait()
		}
		w.checkBudget(t, lines, 0.3*ranks, []string{"meta."}, appendLines)
		wantContents(t, w.dirs[0], "three/log", strings.Repeat("line\n", 3*ranks*lines))
	})
}
