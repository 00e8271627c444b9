package bench

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"path"
	"slices"
	"sync"
	"time"

	"github.com/benchfs/benchfs/client/admin"
)

// Config is what all benchmarks share.
type Config struct {
	Place     Place
	Command   []string // starts a process that calls [Work] on its standard streams
	Launchers []string // go before Command, each for a client in turn, such as "ssh node1"; nil means this machine
	Clients   int      // processes; 0 means 2
	Depth     int      // operations that each client has under way; 0 means the benchmark's own
	Stride    int      // each client reads and removes what the one so many further has made; 0 is its own, which it may remember
	Repeat    int      // measured repetitions; 0 means 1
	Warmup    int      // repetitions before, which do not count
	Dir       string   // within the place, for the benchmark's files; "" means a new one
	Keep      bool     // leave the files there
	Seed      uint64   // of the data; 0 means a new one
	Limits    Limits   // how the machine is measured; without a Dir it is not
	OnlyFiles bool     // drop the kernel's caches of the benchmark's files only, although this process could drop all
	// Progress is told how far a phase is, in operations; total is 0 when that is not known. It may be nil.
	Progress func(phase string, done, total int64)

	part string // of a suite, which names its directories
	kept bool   // the files are there from an earlier run, and stay
}

// SettingError says that a benchmark cannot be run as it was asked for.
type SettingError struct{ error }

func (c Config) withDefaults() Config {
	if c.Clients == 0 {
		c.Clients = 2
	}
	if c.Repeat == 0 {
		c.Repeat = 1
	}
	for c.Seed == 0 {
		c.Seed = rand.Uint64()
	}
	if c.Dir == "" {
		c.Dir = fmt.Sprintf("/benchfs-bench-%016x", rand.Uint64())
	}
	c.Dir = path.Join("/", c.Dir) // which no ".." leads out of
	if c.Progress == nil {
		c.Progress = func(string, int64, int64) {}
	}
	c.Limits.Begin = func(name string) { c.Progress("limit "+name, 0, 0) }
	return c
}

// figure is something measured, with its total of each repetition.
type figure struct {
	name, unit, limit string
	runs              []*total
}

// session is a benchmark under way.
type session struct {
	Config
	ctx     context.Context
	watch   *watch
	files   files // whose calls end with ctx
	clients *clients
	dir     string // of this repetition
	warm    bool   // nothing counts yet
	figures []*figure
}

// run calls body for each repetition and makes a report of what that measured. Whatever goes wrong, there is no report.
func (c Config) run(ctx context.Context, name string, limits func(*watch) []string, body func(*session) error) (_ *Report, err error) {
	c = c.withDefaults()
	r := &Report{Name: name, Time: time.Now().UTC(), Limits: []Limit{}, Machine: thisMachine()}
	s := &session{Config: c, ctx: ctx}
	if s.watch, err = openWatch(ctx, c.Place, c.OnlyFiles); err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, s.watch.close()) }()
	if c.Limits.Dir != "" {
		if r.Limits, err = s.limits(limits(s.watch)); err != nil {
			return nil, err
		}
	}
	if err := s.guarded(body); err != nil {
		return nil, err
	}
	r.Seconds, r.Target = time.Since(r.Time).Seconds(), s.watch.Target
	for _, f := range s.figures {
		r.Results = append(r.Results, newResult(f.name, f.unit, f.runs, r.Limits, f.limit))
	}
	return r, nil
}

// guarded has clients do all repetitions, and ends them as soon as a node falls over.
func (s *session) guarded(body func(*session) error) (err error) {
	var guard sync.WaitGroup
	defer guard.Wait()
	ctx, end := context.WithCancelCause(s.ctx)
	defer end(nil)
	guard.Go(func() { end(s.watch.guard(ctx)) })
	s.ctx, s.files = ctx, within(ctx, s.watch.files)
	if s.clients, err = startClients(ctx, s.Clients, s.Command, s.Launchers, s.Place); err != nil {
		return err
	}
	s.clients.progress = s.Progress
	err = errors.Join(s.repeat(body), s.clients.close())
	if ctx.Err() != nil {
		return context.Cause(ctx) // of which the rest follows
	}
	return errors.Join(s.watch.steady(ctx), err)
}

// Pings is the limit of all operations that ask the cluster once: requests and answers with nothing in them.
const Pings = "pings"

// limits measures what names say: pings to the cluster's leader, and the machine itself.
func (s *session) limits(names []string) (found []Limit, err error) {
	own := slices.DeleteFunc(slices.Clone(names), func(n string) bool { return n == Pings || n == "" })
	if len(own) > 0 {
		found, err = s.Limits.Measure(s.ctx, own...)
	}
	if err != nil || !slices.Contains(names, Pings) {
		return found, err
	}
	s.Progress("limit "+Pings, 0, 0)
	p := admin.PingOptions{To: s.watch.leader, Depth: min(s.Clients*s.Depth, 1024)}
	p.Count = min(max(1000*p.Depth, 10_000), 100_000) // some tenths of a second; a shorter try differs from the next by half
	best := Limit{Name: Pings, Unit: Persec, By: fmt.Sprintf("empty requests to the leader, %d at a time, from one process", p.Depth)}
	for range tries {
		took, _, err := admin.New(s.watch.cluster).Ping(s.ctx, p)
		if err != nil {
			return nil, err
		}
		best.Value = max(best.Value, float64(p.Count)/took.Seconds())
	}
	return append(found, best), nil
}

// repeat calls body for each repetition with a directory of its own, which goes afterwards. Nothing is touched that was there before.
func (s *session) repeat(body func(*session) error) (err error) {
	if _, e := s.files.Stat(s.Dir); errors.Is(e, fs.ErrNotExist) {
		defer func() { err = errors.Join(err, s.clear(files.Remove, s.Dir)) }()
	}
	for i := 0; i < s.Warmup+s.Repeat && err == nil; i++ {
		s.warm, s.dir = i < s.Warmup, path.Join(s.Dir, fmt.Sprint(s.part, i))
		if err = s.makeDir(); err == nil {
			err = errors.Join(body(s), s.clear(files.RemoveAll, s.dir))
		}
	}
	return err
}

func (s *session) makeDir() error {
	switch _, err := s.files.Stat(s.dir); {
	case err == nil && !s.kept:
		return fmt.Errorf("%s is there already: remove it, or name another directory", s.dir)
	case s.kept || !errors.Is(err, fs.ErrNotExist):
		return err
	}
	return s.files.MkdirAll(s.dir, 0o755)
}

// cleanupTime bounds each removal of what an interrupted benchmark has left.
const cleanupTime = 5 * time.Second

func (s *session) clear(remove func(files, string) error, dir string) error {
	if s.Keep || s.kept {
		return nil
	}
	if s.ctx.Err() == nil {
		return remove(s.files, dir)
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(s.ctx), cleanupTime)
	defer cancel()
	return remove(within(ctx, s.files), dir)
}

// phase has all clients do count operations each, and notes the figure unless it has no name.
func (s *session) phase(name, unit, limit string, job Job, count int) error {
	job.Dir, job.Seed, job.Stride = s.dir, s.Seed, s.Stride
	label := name
	if label == "" {
		label = "prepare"
	}
	t, err := s.clients.run(label, job, count)
	if err != nil || name == "" {
		return err
	}
	s.note(name, unit, limit, t)
	return nil
}

// note keeps a figure of this repetition.
func (s *session) note(name, unit, limit string, t *total) {
	if s.warm {
		return
	}
	for _, f := range s.figures {
		if f.name == name {
			f.runs = append(f.runs, t)
			return
		}
	}
	s.figures = append(s.figures, &figure{name, unit, limit, []*total{t}})
}
