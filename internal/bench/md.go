package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// MD is an mdtest-style benchmark of metadata operations.
type MD struct {
	Config
	Pattern string // easy, hard, hot or small
	Tree    Tree   // zero fields default to the pattern's values
}

// trees holds the IO500 mdtest-easy and mdtest-hard workloads, one whose files are looked up repeatedly,
// and one that resembles a source tree.
var trees = map[string]Tree{
	"easy":  {Files: 1000},
	"hard":  {Files: 1000, Bytes: 3901, Shared: true},
	"hot":   {Files: 1000},
	"small": {Files: 1000, Bytes: 64 << 10, PerDir: 16, Mixed: true},
}

func (b *MD) setDefaults() error {
	b.Pattern = cmp.Or(b.Pattern, "easy")
	p, ok := trees[b.Pattern]
	if !ok {
		// Users select "small" with a command of its own.
		return fmt.Errorf("pattern %q: must be easy, hard or hot", b.Pattern)
	}
	b.Config = b.Config.withDefaults()
	t := &b.Tree
	t.Files = cmp.Or(t.Files, p.Files)
	t.Bytes = cmp.Or(t.Bytes, p.Bytes)
	t.PerDir = cmp.Or(t.PerDir, p.PerDir)
	t.Shared = t.Shared || p.Shared
	t.Mixed = t.Mixed || p.Mixed

	// Each operation in flight holds a whole file in memory, hence the limit on the size.
	if t.Files < 1 || t.Bytes < 0 || t.Bytes > 64<<20 || t.PerDir < 0 || b.Clients < 1 {
		return errors.New("files and clients must be at least 1, and the file size at most 64 MiB")
	}
	return b.setDepth(16, t.Files)
}

// Name returns the name of the report.
func (b MD) Name() string { return "md " + b.Pattern }

// Run executes the create, stat, find, read and remove phases.
func (b MD) Run(ctx context.Context) (*Report, error) {
	if err := b.setDefaults(); err != nil {
		return nil, SettingError{err}
	}
	r, err := b.run(ctx, b)
	if err != nil {
		return nil, err
	}
	r.Target.Durability = "creates survive a crash of any process; writes are acknowledged but not flushed"
	t := b.Tree
	r.Settings = b.listSettings(setting("pattern", b.Pattern), setting("depth", b.Depth),
		setting("files", t.Files*b.Clients), setting("bytes per file", t.Bytes), setting("mixed sizes", t.Mixed),
		setting("files per directory", t.PerDir), setting("shared directory", t.Shared))
	return r, nil
}

// listLimits names raw round trips. With BenchFS's own RPCs as the limit, a slower RPC layer would cancel out.
func (MD) listLimits(w *monitor) []string {
	if w.cluster == nil {
		return nil
	}
	return []string{TCP4K}
}

func (b MD) runOnce(s *runner) error {
	t := b.Tree

	// The top directories are not timed. They are created here, so that clients do not race for a shared one.
	for rank := range b.Clients {
		if err := s.files.MkdirAll(t.rootDir(s.dir, rank), 0o755); err != nil {
			return err
		}
	}
	if t.PerDir > 0 {
		job := Job{Op: "mkdir", Depth: b.Depth, Tree: t}
		if err := s.runPhase("mkdir", PerSec, TCP4K, job, t.numDirs()); err != nil {
			return err
		}
	}

	// stat runs before find, which would warm the kernel's attribute cache.
	for _, op := range []string{"create", "stat", "find", "read"} {
		if err := b.runStep(s, op); err != nil {
			return err
		}
	}

	// The replicas can be checked only while the files exist. A cluster that stored too few would look too fast.
	var bytes int64
	for i := range t.Files * b.Clients {
		bytes += int64(t.fileSize(i/t.Files, i%t.Files))
	}

	// Keep skips the remove phase as well as the cleanup, since that phase would delete the files.
	if err := s.monitor.checkLayout(s.ctx, t.filePath(s.dir, 0, 0), bytes); err != nil || b.Keep {
		return err
	}
	if err := b.runStep(s, "remove"); err != nil {
		return err
	}

	// A remove that reports success but leaves its file must not yield a result.
	return s.countFiles(0)
}

func (b MD) runStep(s *runner, op string) error {
	if op == "find" {
		return s.countFiles(b.Tree.Files * b.Clients)
	}
	if op == "stat" && b.Pattern == "hot" {
		return s.runPhase(op, PerSec, TCP4K, Job{Op: "stat_hot", Depth: b.Depth, Tree: b.Tree}, hotPasses*b.Tree.Files)
	}
	if op == "read" && b.Tree.Bytes > 0 {
		if err := s.monitor.dropCaches(s.ctx, s.dir); err != nil {
			return err
		}
	}
	return s.runPhase(op, PerSec, TCP4K, Job{Op: op, Depth: b.Depth, Tree: b.Tree}, b.Tree.Files)
}

// countFiles walks the tree, verifies that it holds want files, and records the "find" result.
func (s *runner) countFiles(want int) error {
	start := time.Now()
	all, err := s.listFiles(s.dir, nil)
	if err != nil {
		return err
	}
	elapsed := time.Since(start).Seconds()

	// The clock has stopped, because Info may cost a stat per file. Counting inodes as well as names catches a
	// listing that repeats one entry and omits another, and concurrent creates that got the same inode. The client
	// library and the kernel report the number in different types.
	inodes := map[uint64]bool{}
	for _, e := range all {
		info, err := e.Info()
		if err != nil {
			return err
		}
		switch sys := info.Sys().(type) {
		case *posix.Attr:
			inodes[uint64(sys.Ino)] = true
		case *syscall.Stat_t:
			inodes[sys.Ino] = true
		}
	}
	if len(all) != want || len(inodes) != want {
		return fmt.Errorf("found %d directory entries and %d inodes, want %d of each", len(all), len(inodes), want)
	}

	// The walk after the remove phase is only a check.
	if want > 0 {
		s.recordResult("find", PerSec, "", &phaseStats{ops: int64(want), seconds: elapsed, latency: newHistogram()})
	}
	return nil
}

// listFiles recursively appends the non-directory entries under dir to found.
func (s *runner) listFiles(dir string, found []fs.DirEntry) ([]fs.DirEntry, error) {
	entries, err := s.files.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		if !e.IsDir() {
			found = append(found, e)
		} else {
			found, err = s.listFiles(dir+"/"+e.Name(), found)
			if err != nil {
				return nil, err
			}
		}
	}
	return found, nil
}
