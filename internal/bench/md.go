package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"strconv"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
)

// MD measures names: making, looking up, reading and removing many files.
type MD struct {
	Config
	Pattern string // easy, hard or small, or a name for Tree
	Tree    Tree   // what is zero follows from the pattern
}

// trees are mdtest's easy and hard cases as IO500 has them, and a tree as source code makes one.
var trees = map[string]Tree{
	"easy":  {Files: 1000},
	"hard":  {Files: 1000, Bytes: 3901, Shared: true},
	"small": {Files: 1000, Bytes: 64 << 10, PerDir: 16, Mixed: true},
}

func (b MD) withDefaults() (MD, error) {
	b.Pattern = cmp.Or(b.Pattern, "easy")
	p, ok := trees[b.Pattern]
	if !ok {
		return b, fmt.Errorf("pattern %q: must be easy, hard or small", b.Pattern)
	}
	b.Config = b.Config.withDefaults()
	b.Depth = cmp.Or(b.Depth, 16)
	t := &b.Tree
	t.Files, t.Bytes, t.PerDir = cmp.Or(t.Files, p.Files), cmp.Or(t.Bytes, p.Bytes), cmp.Or(t.PerDir, p.PerDir)
	t.Shared, t.Mixed = t.Shared || p.Shared, t.Mixed || p.Mixed
	if t.Files < 1 || t.Bytes < 0 || t.Bytes > 64<<20 || t.PerDir < 0 || b.Clients < 1 || b.Depth < 1 {
		return b, errors.New("files, clients and depth must be at least 1, and a file at most 64 MiB")
	}
	return b, nil
}

// Run makes files, asks for their attributes, counts them, reads them and removes them.
func (b MD) Run(ctx context.Context) (*Report, error) {
	b, err := b.withDefaults()
	if err != nil {
		return nil, SettingError{err}
	}
	limits := func(w *watch) []string {
		if w.cluster == nil {
			return nil
		}
		return []string{Pings} // each operation asks the cluster at least once
	}
	r, err := b.run(ctx, "md "+b.Pattern, limits, b.once)
	if err != nil {
		return nil, err
	}
	r.Target.Durability = "a name that has been made survives the end of any process; file data has been answered, not flushed"
	r.Settings = b.settings()
	return r, nil
}

func (b MD) once(s *session) error {
	t := b.Tree
	for rank := range b.Clients {
		if err := s.files.MkdirAll(t.top(s.dir, rank), 0o755); err != nil {
			return err
		}
	}
	if t.PerDir > 0 {
		if err := s.phase("mkdir", Persec, Pings, Job{Op: "mkdir", Depth: b.Depth, Tree: t}, t.dirs()); err != nil {
			return err
		}
	}
	for _, op := range []string{"create", "stat", "find", "read"} { // what find has seen, a kernel would answer to stat by itself
		if err := b.step(s, op); err != nil {
			return err
		}
	}
	if err := s.watch.layout(t.name(s.dir, 0, 0)); err != nil || b.Keep {
		return err
	}
	if err := b.step(s, "remove"); err != nil {
		return err
	}
	return s.count(0)
}

func (b MD) step(s *session, op string) error {
	if op == "find" {
		return s.count(b.Tree.Files * b.Clients)
	}
	if op == "read" && b.Tree.Bytes > 0 {
		if err := s.watch.drop(s.ctx, s.dir); err != nil {
			return err
		}
	}
	return s.phase(op, Persec, Pings, Job{Op: op, Depth: b.Depth, Tree: b.Tree}, b.Tree.Files)
}

// count lists the whole tree, which must hold the wanted number of files, and notes how fast that went.
func (s *session) count(want int) error {
	start := time.Now()
	all, err := s.list(s.dir, nil)
	if err != nil {
		return err
	}
	took := time.Since(start).Seconds()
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
		return fmt.Errorf("there are %d names of %d files, and there should be %d", len(all), len(inodes), want)
	}
	if want > 0 {
		s.note("find", Persec, "", &total{ops: int64(want), seconds: took, latency: newHistogram()})
	}
	return nil
}

// list adds all below dir but directories to found.
func (s *session) list(dir string, found []fs.DirEntry) ([]fs.DirEntry, error) {
	entries, err := s.files.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	for _, e := range entries {
		if !e.IsDir() {
			found = append(found, e)
		} else if found, err = s.list(dir+"/"+e.Name(), found); err != nil {
			return nil, err
		}
	}
	return found, nil
}

func (b MD) settings() []Setting {
	n := strconv.Itoa
	t := b.Tree
	return []Setting{
		{"pattern", b.Pattern},
		{"clients", n(b.Clients)},
		{"depth", n(b.Depth)},
		{"stride", n(b.Stride)},
		{"files", n(t.Files * b.Clients)},
		{"bytes in a file", n(t.Bytes)},
		{"mixed sizes", strconv.FormatBool(t.Mixed)},
		{"files in a directory", n(t.PerDir)},
		{"shared directory", strconv.FormatBool(t.Shared)},
		{"repetitions", n(b.Repeat)},
		{"warm-up", n(b.Warmup)},
		{"seed", strconv.FormatUint(b.Seed, 10)},
	}
}
