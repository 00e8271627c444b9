package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
)

// IO is an IOR-style benchmark of data throughput and IOPS.
type IO struct {
	Config
	Pattern string // easy, hard, random or mixed
	Size    int64  // total bytes across clients, unless Data determines it; 0 means 1 GiB
	Data    Shape  // zero fields default to the pattern's values
	NoWrite bool   // read the files of an earlier run with the same Dir, Seed, Clients and Data
	NoRead  bool
	NoFsync bool // skip the timed fsync at the end of the write phase
}

// patterns holds the IO500 ior-easy and ior-hard workloads, and two 4 KiB random workloads.
var patterns = map[string]struct {
	Shape
	depth int
}{
	"easy":   {Shape{Transfer: 4 << 20}, 4},
	"hard":   {Shape{Transfer: 47008, Block: 47008, Shared: true}, 4},
	"random": {Shape{Transfer: 4096, Random: true}, 32},
	"mixed":  {Shape{Transfer: 4096, Random: true}, 32},
}

func (b IO) withDefaults() (IO, error) {
	p, ok := patterns[cmp.Or(b.Pattern, "easy")]
	if !ok {
		return b, fmt.Errorf("pattern %q: must be easy, hard, random or mixed", b.Pattern)
	}
	b.Config = b.Config.withDefaults()
	b.Pattern = cmp.Or(b.Pattern, "easy")
	b.Depth = cmp.Or(b.Depth, p.depth)
	b.Size = cmp.Or(b.Size, 1<<30)
	d := &b.Data
	d.Transfer = cmp.Or(d.Transfer, p.Transfer)
	d.Shared = d.Shared || p.Shared
	d.Random = d.Random || p.Random
	perClient := b.Size / int64(b.Clients)
	switch {
	case d.Transfer <= 0:
	case d.Block == 0 && p.Block != 0:
		d.Block = d.Transfer
	case d.Block == 0:
		d.Block = perClient / cmp.Or(d.Segments, 1) / d.Transfer * d.Transfer
	}
	if d.Segments == 0 && d.Block > 0 {
		d.Segments = perClient / d.Block
	}
	if d.Transfer > 0 && (d.Block == 0 || d.Segments == 0) {
		return b, fmt.Errorf("size of %d bytes is too small for %d clients: each needs %d", b.Size, b.Clients, max(d.Block, d.Transfer)*max(d.Segments, 1))
	}
	b.reuseFiles = b.NoWrite
	err := d.Validate()
	if b.Pattern == "mixed" && (b.NoWrite || b.NoRead) {
		err = errors.Join(err, errors.New("the mixed pattern cannot be read-only or write-only"))
	}
	if b.Clients < 1 || b.Depth < 1 || b.Depth > 4096 {
		err = errors.Join(err, errors.New("clients and depth must be at least 1, depth at most 4096"))
	}
	return b, err
}

// Run executes the write phase, a cold read and two rereads. It fails if the data read differs from
// the data written.
func (b IO) Run(ctx context.Context) (*Report, error) {
	b, err := b.withDefaults()
	if err != nil {
		return nil, SettingError{err}
	}
	unit, write, read := MiBps, DiskWrite, DiskRead
	if b.Data.Random {
		unit, write, read = PerSec, DiskWrite4K, DiskRead4K
	}
	limits := func(w *monitor) []string { return []string{write, read, b.hotLimit(w)} }
	r, err := b.run(ctx, "io "+b.Pattern, limits, func(s *runner) error {
		return b.runOnce(s, unit, write, read, b.hotLimit(s.monitor))
	})
	if err != nil {
		return nil, err
	}
	r.Target.Durability = "data is durable at the end of the write phase (timed fsync)"
	if r.Target.Class == "ephemeral" {
		r.Target.Durability = "data is flushed at the end of the write phase (timed fsync), but an ephemeral cluster does not survive power loss"
	}
	if b.NoFsync {
		r.Target.Durability = "writes are acknowledged but not flushed"
	}
	r.Settings = b.settings()
	return r, nil
}

// hotLimit returns the name of the limit for cached reads, which depends on the data path.
func (b IO) hotLimit(w *monitor) string {
	switch {
	case b.Data.Random && b.Location.Dir != "":
		return "" // no comparable limit
	case b.Data.Random:
		return Pings
	case b.Location.Dir != "", w.countLocalNodes() == len(w.upNodes()) && len(b.Launchers) == 0:
		return MemoryCopy
	}
	return TCP
}

// runMixed runs concurrent reads and writes, and then verifies the files.
func (b IO) runMixed(s *runner) error {
	count := b.Data.transfers()
	job := Job{Op: "write_data", Depth: 4, Data: b.Data, Fsync: true}
	job.Data.Random = false
	if err := s.runPhase("", "", "", job, count); err != nil {
		return err
	}
	if err := errors.Join(s.monitor.recordLayout(dataFile(s.dir, 0)), s.monitor.dropCaches(s.ctx, s.dir)); err != nil {
		return err
	}
	job = Job{Op: "mix_data", Depth: b.Depth, Data: b.Data, Fsync: !b.NoFsync}
	if err := s.runPhase("mixed", PerSec, DiskRead4K, job, count); err != nil {
		return err
	}
	job.Op, job.Mixed = "read_data", true
	return s.runPhase("", "", "", job, count)
}

func (b IO) runOnce(s *runner, unit, write, read, hot string) error {
	if b.Pattern == "mixed" {
		return b.runMixed(s)
	}
	job := Job{Depth: b.Depth, Data: b.Data, Fsync: !b.NoFsync}
	count := b.Data.transfers()
	if b.Data.Random {
		if job.Generation = 1; !b.NoWrite { // write first, so that the phase measures overwrites
			first := Job{Op: "write_data", Depth: 4, Data: b.Data, Fsync: true}
			first.Data.Random = false
			if err := s.runPhase("", "", "", first, count); err != nil {
				return err
			}
		}
	}
	if !b.NoWrite {
		job.Op = "write_data"
		if err := s.runPhase("write", unit, write, job, count); err != nil {
			return err
		}
	}
	if err := s.monitor.recordLayout(dataFile(s.dir, 0)); err != nil || b.NoRead {
		return err
	}
	if err := s.monitor.dropCaches(s.ctx, s.dir); err != nil {
		return err
	}
	job.Op = "read_data"
	if err := s.runPhase("read_cold", unit, read, job, count); err != nil {
		return err
	}
	// Scan-resistant caches admit data only on the second access.
	if err := s.runPhase("read_again", unit, read, job, count); err != nil {
		return err
	}
	return s.runPhase("read_hot", unit, hot, job, count)
}

func (b IO) settings() []Setting {
	n := func(i int64) string { return strconv.FormatInt(i, 10) }
	d := b.Data
	return []Setting{
		{"pattern", b.Pattern},
		{"clients", n(int64(b.Clients))},
		{"depth", n(int64(b.Depth))},
		{"stride", n(int64(b.Stride))},
		{"transfer", n(d.Transfer)},
		{"block", n(d.Block)},
		{"segments", n(d.Segments)},
		{"bytes", n(d.bytes() * int64(b.Clients))},
		{"shared file", strconv.FormatBool(d.Shared)},
		{"random order", strconv.FormatBool(d.Random)},
		{"repetitions", n(int64(b.Repeat))},
		{"warm-up", n(int64(b.Warmup))},
		{"seed", strconv.FormatUint(b.Seed, 10)},
	}
}
