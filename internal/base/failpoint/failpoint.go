// Package failpoint lets tests kill, delay or fail a process at named points, placed before and
// after every step that persists data. Points work only in builds with the failpoints tag;
// elsewhere they compile to nothing and the environment is ignored.
//
// Actions are set by [Set] or by an environment variable:
//
//	BENCHFS_FAILPOINTS='chunk.flush.before=kill;chunk.data.before-write=sleep(50ms)'
//
// An action may start with a count: "3*off->kill" skips the first three hits, and "3*error(EIO)"
// fires on the first three only.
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

// Point is a named fault injection site. Declare it as a package variable with [New].
type Point struct {
	name   string
	action atomic.Pointer[action]
}

type action struct {
	skip  atomic.Int64 // hits to skip before firing
	only  atomic.Int64 // hits to fire on after that
	kill  bool
	sleep time.Duration
	shift time.Duration
	limit time.Duration
	count int64
	err   syscall.Errno
}

var (
	mu     sync.Mutex
	points = map[string]*Point{}
	env    = parseEnv(os.Getenv("BENCHFS_FAILPOINTS"))
)

// New registers a point. Names are area.thing.moment, unique in the program.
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

// Pass runs the point's action. It returns nil unless the point is set to fail with an errno.
func (p *Point) Pass() error {
	if !Enabled {
		return nil
	}
	if a := p.action.Load(); a != nil {
		return a.run(p.name)
	}
	return nil
}

// Now is [time.Now] plus the clock skew set by an action such as "shift(-24h)".
func (p *Point) Now() time.Time {
	if a := p.action.Load(); Enabled && a != nil && a.shouldFire() {
		return time.Now().Add(a.shift)
	}
	return time.Now()
}

// Limit returns d, or less if that is set by an action such as "limit(2s)". It lets tests shorten waits
// that users cannot configure.
func (p *Point) Limit(d time.Duration) time.Duration {
	if a := p.action.Load(); Enabled && a != nil && a.limit > 0 {
		return min(d, a.limit)
	}
	return d
}

// LimitCount returns n, or less if that is set by an action such as "count(100)".
func (p *Point) LimitCount(n int64) int64 {
	if a := p.action.Load(); Enabled && a != nil && a.count > 0 {
		return min(n, a.count)
	}
	return n
}

// shouldFire counts a hit and reports whether the action applies to it.
func (a *action) shouldFire() bool { return a.skip.Add(-1) < 0 && a.only.Add(-1) >= 0 }

func (a *action) run(name string) error {
	if !a.shouldFire() {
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

// Set assigns an action to a point, or clears it with "". It fails for an unknown point or action.
func Set(name, text string) error {
	if !Enabled {
		return fmt.Errorf("failpoint %s: built without the failpoints tag", name)
	}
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

// Unknown returns the unregistered names in BENCHFS_FAILPOINTS, sorted.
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

	// Without a count, the action applies to every pass.
	a.only.Store(math.MaxInt64)

	// The longer mark is cut first, because it contains the other.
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
	case "limit":
		a.limit, err = time.ParseDuration(arg)
	case "count":
		a.count, err = strconv.ParseInt(arg, 10, 64)
	case "error":
		a.err = errnos[arg]
		if a.err == 0 {
			err = fmt.Errorf("errno %q is not one of EIO, ENOSPC, EROFS, EAGAIN", arg)
		}
	default:
		err = fmt.Errorf("action %q is not kill, sleep(DURATION), shift(DURATION), limit(DURATION), "+
			"count(N) or error(ERRNO)", text)
	}
	return a, err
}

// parseEnv panics on a bad setting: a test whose fault never fires proves nothing.
func parseEnv(s string) map[string]*action {
	if !Enabled {
		return nil
	}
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
