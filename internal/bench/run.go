package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"path"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/base/timing"
)

// Config holds the settings common to all benchmarks.
type Config struct {
	Location  Location
	Command   []string // client process; must call [RunWorker] on stdin and stdout
	Launchers []string // Command prefixes such as "ssh node1", used round-robin; nil runs locally
	Clients   int      // number of processes; 0 means 2
	Depth     int      // queue depth per client; 0 selects the benchmark's default
	Stride    int      // client i reads and removes the files of client i+Stride, to defeat caching
	Repeat    int      // measured repetitions; 0 means 1
	Warmup    int      // unmeasured repetitions that run first
	Dir       string   // working directory within Location; empty selects a random name
	Keep      bool     // do not delete the files afterwards
	Seed      uint64   // seed of the file content; 0 selects a random one
	Limits    Limits   // hardware limits are measured only if Limits.Dir is set
	OnlyFiles bool     // evict only the benchmark's files from the page cache, even as root
	// Progress, if not nil, receives a phase's progress in operations. total is 0 if unknown.
	Progress func(phase string, done, total int64)

	dirPrefix  string // distinguishes the directories of a suite's cases
	reuseFiles bool   // use the files of an earlier run and do not delete them
}

// SettingError reports invalid benchmark settings.
type SettingError struct{ error }

func (c Config) withDefaults() Config {
	c.Clients = cmp.Or(c.Clients, 2)
	c.Repeat = cmp.Or(c.Repeat, 1)
	if c.Seed == 0 {
		c.Seed = rand.Uint64() | 1 // never 0, so that the reported seed can be passed to a later run
	}
	if c.Dir == "" {
		c.Dir = fmt.Sprintf("/benchfs-bench-%016x", rand.Uint64())
	}
	c.Dir = path.Join("/", c.Dir) // prevents escaping with ".."
	if c.Progress == nil {
		c.Progress = func(string, int64, int64) {}
	}
	c.Limits.Begin = func(name string) { c.Progress("limit "+name, 0, 0) }
	return c
}

// setDepth selects a queue depth that a client reaches with the given number of operations.
func (c *Config) setDepth(preferred, operations int) error {
	c.Depth = cmp.Or(c.Depth, min(preferred, operations))
	if c.Depth < 1 || c.Depth > operations {
		return fmt.Errorf("depth %d: must be between 1 and the %d operations of a client", c.Depth, operations)
	}
	return nil
}

func setting(name string, value any) Setting { return Setting{name, fmt.Sprint(value)} }

// listSettings returns a benchmark's own settings, followed by the common ones.
func (c Config) listSettings(own ...Setting) []Setting {
	if c.Clients > 0 {
		own = append(own, setting("clients", c.Clients), setting("stride", c.Stride), setting("seed", c.Seed))
	}
	return append(own, setting("repetitions", c.Repeat), setting("warm-up", c.Warmup))
}

// measurement collects the statistics of one phase across repetitions.
type measurement struct {
	name, unit, limit string
	runs              []*phaseStats
}

// runner holds the state of a running benchmark.
type runner struct {
	Config
	ctx          context.Context
	monitor      *monitor
	files        fileSystem // bound to ctx
	clients      clientGroup
	dir          string // directory of the current repetition
	warmingUp    bool   // results are discarded
	measurements []*measurement
}

type benchmark interface {
	Name() string
	listLimits(*monitor) []string // names the limits that its results are compared with
	runOnce(*runner) error
}

// run runs all repetitions and builds the report. Any error invalidates the run.
func (c Config) run(ctx context.Context, b benchmark) (_ *Report, err error) {
	// Limits is empty instead of nil, so that the JSON has a list even if none are measured. The machine is
	// described now, before the benchmark adds to its load.
	r := &Report{Name: b.Name(), Time: time.Now().UTC(), Limits: []Limit{}, Machine: describeMachine()}
	s := &runner{Config: c, ctx: ctx}
	s.monitor, err = openMonitor(ctx, c.Location, c.OnlyFiles)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, s.monitor.close()) }()

	// The limits describe this machine's disk, memory and loopback interface. With a node or a client elsewhere, other
	// disks and the real network set the pace, and a share of these limits would mean nothing.
	r.SeveralHosts = len(c.Launchers) > 0 || s.monitor.hasRemoteNode()

	// The limits come first. Afterwards they would compete with the cluster's deletion of the benchmark's chunks.
	if names := b.listLimits(s.monitor); c.Limits.Dir != "" && len(names) > 0 && !r.SeveralHosts {
		r.Limits, err = c.Limits.Measure(ctx, names...)
		if err != nil {
			return nil, err
		}
	}
	if err := s.runMonitored(b.runOnce); err != nil {
		return nil, err
	}
	r.Seconds = time.Since(r.Time).Seconds()

	// The target is copied only now, because checkLayout adds the chunk size and the replicas during the run.
	r.Target = s.monitor.Target
	for _, f := range s.measurements {
		r.Results = append(r.Results, newResult(f.name, f.unit, f.runs, r.Limits, f.limit))
		if f.name == "stat" && c.Location.Dir == "" {
			r.Lookups = sumLookups(f.runs)
		}
	}
	return r, nil
}

// runMonitored starts the clients and runs all repetitions. It aborts as soon as a node fails.
func (s *runner) runMonitored(body func(*runner) error) (err error) {
	// Clients wait for a failed node or fail over, and the stall would be reported as low speed. So the watcher
	// cancels ctx, which kills them. On return, cancel must run before Wait, since it also ends the watcher.
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancelCause(s.ctx)
	defer cancel(nil)
	wg.Go(func() { cancel(s.monitor.watchNodes(ctx)) })

	s.ctx = ctx
	s.files = withContext(ctx, s.monitor.files)
	s.clients, err = s.startClients(ctx)
	if err != nil {
		return errors.Join(err, s.clients.close())
	}
	err = errors.Join(s.runRepetitions(body), s.clients.close())
	if ctx.Err() != nil {
		return context.Cause(ctx) // the other errors are consequences
	}

	// A node may have failed since the watcher's last poll.
	return errors.Join(s.monitor.checkNodes(ctx), err)
}

// runRepetitions calls body with a new directory for each repetition and then removes it.
// Preexisting files are never modified.
func (s *runner) runRepetitions(body func(*runner) error) (err error) {
	if _, e := s.files.Stat(s.Dir); errors.Is(e, fs.ErrNotExist) {
		defer func() { err = errors.Join(err, s.cleanUp(fileSystem.Remove, s.Dir)) }()
	}
	for i := range s.Warmup + s.Repeat {
		s.warmingUp = i < s.Warmup
		s.dir = path.Join(s.Dir, fmt.Sprint(s.dirPrefix, i))
		if err := s.makeDir(); err != nil {
			return err
		}
		if err := errors.Join(body(s), s.cleanUp(fileSystem.RemoveAll, s.dir)); err != nil {
			return err
		}
	}
	return nil
}

func (s *runner) makeDir() error {
	switch _, err := s.files.Stat(s.dir); {
	case err == nil && !s.reuseFiles:
		return fmt.Errorf("%s already exists: remove it or choose another directory", s.dir)
	case s.reuseFiles || !errors.Is(err, fs.ErrNotExist):
		return err
	}
	return s.files.MkdirAll(s.dir, 0o755)
}

func (s *runner) cleanUp(remove func(fileSystem, string) error, dir string) error {
	if s.Keep || s.reuseFiles {
		return nil
	}
	if s.ctx.Err() == nil {
		return remove(s.files, dir)
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(s.ctx), timing.CleanupTimeout)
	defer cancel()
	return remove(withContext(ctx, s.files), dir)
}

// runPhase runs count operations on every client. It records the result unless name is empty.
func (s *runner) runPhase(name, unit, limit string, job Job, count int) error {
	job.Dir = s.dir
	job.Seed = s.Seed
	job.Stride = s.Stride
	label := cmp.Or(name, "prepare")
	t, err := s.clients.runJob(job, count, func(done int64) { s.Progress(label, done, int64(count*s.Clients)) })
	if err != nil {
		return fmt.Errorf("%s: %w", label, err)
	}
	s.recordResult(name, unit, limit, t)
	return nil
}

// recordResult records a phase of the current repetition, except during warm-up.
func (s *runner) recordResult(name, unit, limit string, t *phaseStats) {
	if s.warmingUp || name == "" {
		return
	}
	for _, f := range s.measurements {
		if f.name == name {
			f.runs = append(f.runs, t)
			return
		}
	}
	s.measurements = append(s.measurements, &measurement{name, unit, limit, []*phaseStats{t}})
}
