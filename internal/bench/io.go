package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
)

// IO measures reading and writing of file data.
type IO struct {
	Config
	Pattern string // easy, hard, random or mixed
	Size    int64  // bytes of all clients together, when Data has no segments; 0 means 1 GiB
	Data    Shape  // what is zero follows from the pattern
	NoWrite bool   // read what an earlier run with the same Dir, Seed, Clients and shape has kept
	NoRead  bool
	NoFsync bool // do not count the time until written data survives a loss of power
}

// patterns are IOR's easy and hard cases as IO500 has them, and small blocks at random.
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
	each := b.Size / int64(b.Clients)
	switch {
	case d.Transfer <= 0:
	case d.Block == 0 && p.Block != 0:
		d.Block = d.Transfer
	case d.Block == 0:
		d.Block = each / cmp.Or(d.Segments, 1) / d.Transfer * d.Transfer
	}
	if d.Segments == 0 && d.Block > 0 {
		d.Segments = each / d.Block
	}
	if d.Transfer > 0 && (d.Block == 0 || d.Segments == 0) {
		return b, fmt.Errorf("a size of %d bytes is too little for %d clients: each needs %d", b.Size, b.Clients, max(d.Block, d.Transfer)*max(d.Segments, 1))
	}
	b.kept = b.NoWrite
	err := d.Validate()
	if b.Pattern == "mixed" && (b.NoWrite || b.NoRead) {
		err = errors.Join(err, errors.New("the mixed pattern cannot only read or only write"))
	}
	if b.Clients < 1 || b.Depth < 1 || b.Depth > 4096 {
		err = errors.Join(err, errors.New("clients and depth must be at least 1, depth at most 4096"))
	}
	return b, err
}

// Run writes, reads what is on the disks, and reads it again. It returns a [DataError] when anything comes back changed.
func (b IO) Run(ctx context.Context) (*Report, error) {
	b, err := b.withDefaults()
	if err != nil {
		return nil, SettingError{err}
	}
	unit, write, read := MiBps, DiskWrite, DiskRead
	if b.Data.Random {
		unit, write, read = Persec, DiskWrite4K, DiskRead4K
	}
	limits := func(w *watch) []string { return []string{write, read, b.hotLimit(w)} }
	r, err := b.run(ctx, "io "+b.Pattern, limits, func(s *session) error {
		return b.once(s, unit, write, read, b.hotLimit(s.watch))
	})
	if err != nil {
		return nil, err
	}
	r.Target.Durability = "written data survives a loss of power at the end of the phase (fsync, timed)"
	if r.Target.Class == "ephemeral" {
		r.Target.Durability = "written data is flushed at the end of the phase (fsync, timed), but an ephemeral cluster does not survive a loss of power"
	}
	if b.NoFsync {
		r.Target.Durability = "written data has been answered, not flushed"
	}
	r.Settings = b.settings()
	return r, nil
}

// hotLimit names what bounds reads from memory on the way that they take.
func (b IO) hotLimit(w *watch) string {
	switch {
	case b.Data.Random && b.Place.Dir != "":
		return "" // nothing compares
	case b.Data.Random:
		return Pings
	case b.Place.Dir != "", w.local() == len(w.up()) && len(b.Launchers) == 0:
		return MemoryCopy
	}
	return TCP
}

// mixed reads and writes at the same time, then looks whether all that was written is there.
func (b IO) mixed(s *session) error {
	count := b.Data.transfers()
	job := Job{Op: "write_data", Depth: 4, Data: b.Data, Fsync: true}
	job.Data.Random = false
	if err := s.phase("", "", "", job, count); err != nil {
		return err
	}
	if err := errors.Join(s.watch.layout(dataFile(s.dir, 0)), s.watch.drop(s.ctx, s.dir)); err != nil {
		return err
	}
	job = Job{Op: "mix_data", Depth: b.Depth, Data: b.Data, Fsync: !b.NoFsync}
	if err := s.phase("mixed", Persec, DiskRead4K, job, count); err != nil {
		return err
	}
	job.Op, job.Mixed = "read_data", true
	return s.phase("", "", "", job, count)
}

func (b IO) once(s *session, unit, write, read, hot string) error {
	if b.Pattern == "mixed" {
		return b.mixed(s)
	}
	job := Job{Depth: b.Depth, Data: b.Data, Fsync: !b.NoFsync}
	count := b.Data.transfers()
	if b.Data.Random {
		if job.Latest = 1; !b.NoWrite { // it is overwriting that is measured: the files are there before
			first := Job{Op: "write_data", Depth: 4, Data: b.Data, Fsync: true}
			first.Data.Random = false
			if err := s.phase("", "", "", first, count); err != nil {
				return err
			}
		}
	}
	if !b.NoWrite {
		job.Op = "write_data"
		if err := s.phase("write", unit, write, job, count); err != nil {
			return err
		}
	}
	if err := s.watch.layout(dataFile(s.dir, 0)); err != nil || b.NoRead {
		return err
	}
	if err := s.watch.drop(s.ctx, s.dir); err != nil {
		return err
	}
	job.Op = "read_data"
	if err := s.phase("read_cold", unit, read, job, count); err != nil {
		return err
	}
	if err := s.phase("read_again", unit, read, job, count); err != nil { // caches that resist scans take only what comes a second time
		return err
	}
	return s.phase("read_hot", unit, hot, job, count)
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
