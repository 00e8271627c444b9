// Package failpoint lets tests stop, delay or fail a process at named places: before and after every step that persists
// something. A place costs one atomic load while nothing is set. Points are set by the environment variable
// BENCHFS_FAILPOINTS, for example "chunk.log.before-sync=kill;raft.apply=sleep(50ms);chunk.write=error(EIO)", or by [Set]; an action
// may begin with a count: "3*off->kill" lets the first three passes through, and "3*error(EIO)" acts on these alone.
package failpoint

import (
	"fmt"
	"maps"
	"math"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
)

// Point is a named place. Declare it as a package variable with [New].
type Point struct {
	name   string
	action atomic.Pointer[action]
}

type action struct {
	skip  atomic.Int64 // passes let through before it acts
	only  atomic.Int64 // passes on which it acts then
	kill  bool
	sleep time.Duration
	shift time.Duration
	err   syscall.Errno
}

var (
	mu     sync.Mutex
	points = map[string]*Point{}
	env    = parseEnv(os.Getenv("BENCHFS_FAILPOINTS"))
)

// New declares a place. Names are area.thing.moment, unique in the program.
func New(name string) *Point {
	mu.Lock()
	defer mu.Unlock()
	if points[name] != nil {
		panic("failpoint: " + name + " declared twice")
	}
	p := &Point{name: name}
	points[name] = p
	if a := env[name]; a != nil {
		p.action.Store(a)
	}
	return p
}

// Pass is called at the place. It returns nil unless the point is set to fail with an errno.
func (p *Point) Pass() error {
	if a := p.action.Load(); a != nil {
		return a.run(p.name)
	}
	return nil
}

// Now is [time.Now] for a place that is a clock, which "shift(-24h)" sets wrong.
func (p *Point) Now() time.Time {
	if a := p.action.Load(); a != nil && a.due() {
		return time.Now().Add(a.shift)
	}
	return time.Now()
}

// due counts a pass, and reports whether it is one to act on.
func (a *action) due() bool { return a.skip.Add(-1) < 0 && a.only.Add(-1) >= 0 }

func (a *action) run(name string) error {
	if !a.due() {
		return nil
	}
	time.Sleep(a.sleep)
	if a.kill {
		_ = syscall.Kill(syscall.Getpid(), syscall.SIGKILL)
		select {}
	}
	if a.err != 0 {
		return fmt.Errorf("failpoint %s: %w", name, a.err)
	}
	return nil
}

// Set gives point name an action, or clears it with "". It returns an error for an unknown point or action.
func Set(name, text string) error {
	mu.Lock()
	defer mu.Unlock()
	p := points[name]
	if p == nil {
		return fmt.Errorf("failpoint %s: no such point", name)
	}
	if text == "" {
		p.action.Store(nil)
		return nil
	}
	a, err := parse(text)
	if err != nil {
		return fmt.Errorf("failpoint %s: %w", name, err)
	}
	p.action.Store(a)
	return nil
}

// Names returns every point of the program, sorted.
func Names() []string {
	mu.Lock()
	defer mu.Unlock()
	return slices.Sorted(maps.Keys(points))
}

// Unknown returns the names in BENCHFS_FAILPOINTS that no point has, sorted. A program refuses to start with one.
func Unknown() []string {
	mu.Lock()
	defer mu.Unlock()
	unknown := maps.Clone(env)
	maps.DeleteFunc(unknown, func(name string, _ *action) bool { return points[name] != nil })
	return slices.Sorted(maps.Keys(unknown))
}

var errnos = map[string]syscall.Errno{
	"EIO": syscall.EIO, "ENOSPC": syscall.ENOSPC, "EROFS": syscall.EROFS, "EAGAIN": syscall.EAGAIN,
}

func parse(text string) (*action, error) {
	a := &action{}
	a.only.Store(math.MaxInt64)
	for _, passes := range []struct {
		mark  string
		count *atomic.Int64
	}{{"*off->", &a.skip}, {"*", &a.only}} {
		n, rest, ok := strings.Cut(text, passes.mark)
		if !ok {
			continue
		}
		count, err := strconv.ParseInt(n, 10, 64)
		if err != nil {
			return nil, fmt.Errorf("count %q: not a number", n)
		}
		passes.count.Store(count)
		text = rest
	}
	verb, arg, _ := strings.Cut(strings.TrimSuffix(text, ")"), "(")
	var err error
	switch verb {
	case "kill":
		a.kill = true
	case "sleep":
		a.sleep, err = time.ParseDuration(arg)
	case "shift":
		a.shift, err = time.ParseDuration(arg)
	case "error":
		if a.err = errnos[arg]; a.err == 0 {
			err = fmt.Errorf("errno %q is not one of EIO, ENOSPC, EROFS, EAGAIN", arg)
		}
	default:
		err = fmt.Errorf("action %q is not kill, sleep(DURATION), shift(DURATION) or error(ERRNO)", text)
	}
	return a, err
}

// parseEnv panics on a bad setting: only tests set it, and a test whose fault never comes proves nothing.
func parseEnv(s string) map[string]*action {
	m := map[string]*action{}
	for part := range strings.SplitSeq(s, ";") {
		if part == "" {
			continue
		}
		name, text, _ := strings.Cut(part, "=")
		a, err := parse(text)
		if err != nil {
			panic(fmt.Sprintf("BENCHFS_FAILPOINTS: %s: %v", name, err))
		}
		m[name] = a
	}
	return m
}
