package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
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

// patterns holds the IO500 ior-easy and ior-hard workloads, and two 4 KiB random workloads. IO500 prescribes 47,008
// bytes, which align with no page or chunk. The depths differ because small requests need more in flight to keep a disk
// busy.
var patterns = map[string]struct {
	Shape
	depth int
}{
	"easy":   {Shape{Transfer: 4 << 20}, 4},
	"hard":   {Shape{Transfer: 47008, Block: 47008, Shared: true}, 4},
	"random": {Shape{Transfer: 4096, Random: true}, 32},
	"mixed":  {Shape{Transfer: 4096, Random: true}, 32},
}

func (b *IO) setDefaults() error {
	p, ok := patterns[cmp.Or(b.Pattern, "easy")]
	if !ok {
		return fmt.Errorf("pattern %q: must be easy, hard, random or mixed", b.Pattern)
	}
	b.Config = b.Config.withDefaults()
	b.Pattern = cmp.Or(b.Pattern, "easy")
	b.Size = cmp.Or(b.Size, 1<<30)
	d := &b.Data
	d.Transfer = cmp.Or(d.Transfer, p.Transfer)
	d.Shared = d.Shared || p.Shared
	d.Random = d.Random || p.Random

	// Size only fills in what the user has left open, and is rounded down to whole transfers. The hard pattern
	// interleaves the clients at every transfer, so it grows by segments; the others grow by their block.
	perClient := b.Size / int64(b.Clients)
	switch {
	case d.Transfer <= 0:
		// Validate reports this below. Here it must not become a divisor.
	case d.Block == 0 && p.Block != 0:
		d.Block = d.Transfer
	case d.Block == 0:
		d.Block = perClient / cmp.Or(d.Segments, 1) / d.Transfer * d.Transfer
	}
	if d.Segments == 0 && d.Block > 0 {
		d.Segments = perClient / d.Block
	}

	// Rounding down can leave nothing. Validate would blame a block size that the user has never given.
	if d.Transfer > 0 && (d.Block == 0 || d.Segments == 0) {
		need := max(d.Block, d.Transfer) * max(d.Segments, 1)
		return fmt.Errorf("size of %d bytes is too small for %d clients: each needs %d", b.Size, b.Clients, need)
	}

	// A run that does not write reads the files of an earlier one, so their directory must exist and is not
	// deleted.
	b.reuseFiles = b.NoWrite
	switch err := d.Validate(); {
	case err != nil:
		return err
	case b.Pattern == "mixed" && (b.NoWrite || b.NoRead):
		return errors.New("the mixed pattern cannot be read-only or write-only")
	case b.Clients < 1 || b.Depth > 4096:
		return errors.New("clients must be at least 1, and depth at most 4096")
	}
	return b.setDepth(p.depth, d.transfers())
}

// Name returns the name of the report.
func (b IO) Name() string { return "io " + b.Pattern }

// Run executes the write phase, a cold read and two rereads. It fails if the data read differs from
// the data written.
func (b IO) Run(ctx context.Context) (*Report, error) {
	if err := b.setDefaults(); err != nil {
		return nil, SettingError{err}
	}
	r, err := b.run(ctx, b)
	if err != nil {
		return nil, err
	}
	r.Target.Durability = "data is durable at the end of the write phase (timed fsync)"
	if r.Target.Class == "ephemeral" {
		r.Target.Durability = "data is flushed (timed fsync), but an ephemeral cluster does not survive power loss"
	}
	if b.NoFsync {
		r.Target.Durability = "writes are acknowledged but not flushed"
	}
	d := b.Data
	r.Settings = b.listSettings(setting("pattern", b.Pattern), setting("depth", b.Depth),
		setting("transfer", d.Transfer), setting("block", d.Block), setting("segments", d.Segments),
		setting("bytes", b.totalBytes()), setting("shared file", d.Shared), setting("random order", d.Random))
	return r, nil
}

func (b IO) totalBytes() int64 { return b.Data.bytes() * int64(b.Clients) }

// listLimits names the limits for writes, cold reads and cached reads. The last depends on the data path.
func (b IO) listLimits(w *monitor) []string {
	switch {
	case b.Data.Random && b.Location.Dir != "":
		return []string{DiskWrite4K, DiskRead4K, ""} // no comparable limit
	case b.Data.Random:
		return []string{DiskWrite4K, DiskRead4K, TCP4K}
	case b.Location.Dir != "", w.countLocalNodes() == len(w.upNodes()):
		return []string{DiskWrite, DiskRead, MemoryCopy}
	}
	return []string{DiskWrite, DiskRead, TCP}
}

func (b IO) runOnce(s *runner) error {
	job := Job{Depth: b.Depth, Data: b.Data, Fsync: !b.NoFsync, Mixed: b.Pattern == "mixed"}
	unit := MiBps
	limits := b.listLimits(s.monitor)
	if b.Data.Random {
		unit = PerSec
	}
	run := func(phase, op, limit string) error {
		job.Op = op
		return s.runPhase(phase, unit, limit, job, b.Data.transfers())
	}

	// Random I/O needs a complete file, or it would measure allocation and read holes. This phase has no name, so
	// it is not reported.
	if b.Data.Random && !b.NoWrite {
		// Its depth is therefore independent of the user's. It always syncs, so that its writeback does not fall into a
		// timed phase.
		first := Job{Op: "write_data", Depth: 4, Data: b.Data, Fsync: true}
		first.Data.Random = false
		if err := s.runPhase("", "", "", first, b.Data.transfers()); err != nil {
			return err
		}
	}

	// The overwrites get other content than the first pass, or a lost one would go unnoticed. A read-only run must
	// expect that content too. The mixed pattern selects the generation by offset instead.
	if b.Data.Random && !job.Mixed {
		job.Generation = 1
	}
	if !b.NoWrite && !job.Mixed {
		if err := run("write", "write_data", limits[0]); err != nil {
			return err
		}
	}

	// A cluster that stores fewer replicas than the report claims would look too fast.
	if err := s.monitor.checkLayout(s.ctx, dataFile(s.dir, 0), b.totalBytes()); err != nil || b.NoRead {
		return err
	}

	// The writes have filled the caches, which would otherwise serve the cold read.
	if err := s.monitor.dropCaches(s.ctx, s.dir); err != nil {
		return err
	}
	if job.Mixed {
		if err := run("mixed", "mix_data", limits[1]); err != nil {
			return err
		}

		// The mixed phase visits each offset once, so it has not read what it wrote. An unreported pass verifies
		// that.
		return run("", "read_data", "")
	}

	// A scan-resistant cache admits data only when it is read again. So the second pass is still compared with the
	// disk, and only the third counts as hot.
	for _, phase := range []string{"read_cold", "read_again"} {
		if err := run(phase, "read_data", limits[1]); err != nil {
			return err
		}
	}
	return run("read_hot", "read_data", limits[2])
}
