package drainoracle

import (
	"maps"
	"math/rand/v2"
	"os"
	"path"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/test/support/jobfault"
	"github.com/benchfs/benchfs/test/support/storage"
)

const (
	fileMode = unix.S_IFREG | 0o644
	dirMode  = unix.S_IFDIR | 0o755
)

func newRestored() tree {
	return tree{
		".":      {Mode: dirMode, Mtime: 1, File: "top"},
		"d":      {Mode: dirMode, Mtime: 1, File: "d"},
		"d/a":    {Mode: fileMode, Mtime: 1, File: "a", Data: "old"},
		"d/b":    {Mode: fileMode, Mtime: 1, File: "b", Data: "old"},
		"d/link": {Mode: fileMode, Mtime: 1, File: "b", Data: "old"},
		"c":      {Mode: fileMode, Mtime: 1, File: "c", Data: "old"},
		"s":      {Mode: unix.S_IFLNK | 0o777, Mtime: 1, File: "s", Data: "d/a"},
	}
}

// newExample returns a job in which two hosts overwrite d/a and c concurrently, and a third then removes s. Its sample
// shows none of that.
func newExample() *evidence {
	h := newHistory(newRestored())
	add := func(host int, begin, end int64, r request) { h.finish(h.begin(host, r, begin), nil, end) }
	add(0, 2, 3, request{Op: opOpen, Path: "out/d/a", Handle: 1})
	add(1, 4, 5, request{Op: opOpen, Path: "out/c", Handle: 2})
	add(0, 10, 20, request{Op: opWrite, Handle: 1, Data: "new"})
	add(1, 12, 22, request{Op: opWrite, Handle: 2, Data: "new"})
	add(2, 30, 40, request{Op: opUnlink, Path: "out/s"})
	return &evidence{history: h, samples: []sample{{"at the end", newRestored(), interval{100, 101}}}}
}

type change = func(*evidence)

func alter(name string, f func(*entry)) change {
	return func(job *evidence) {
		e := job.samples[0].tree[name]
		f(&e)
		job.samples[0].tree[name] = e
	}
}

func lose(name string) change { return func(job *evidence) { delete(job.samples[0].tree, name) } }

func put(name, data string) change {
	return alter(name, func(e *entry) { *e = entry{Mode: fileMode, Mtime: 15, File: name, Data: data} })
}

func touch(name string, mtime int64) change { return alter(name, func(e *entry) { e.Mtime = mtime }) }

func waited(from, covers int64) change {
	return func(job *evidence) { job.promises = append(job.promises, promise{from, covers}) }
}

func edited(at int64) change {
	return func(job *evidence) { job.edits = append(job.edits, edit{[]string{"c"}, "mine", at, at}) }
}

func expect(t *testing.T, name string, want violation, changes ...change) {
	t.Helper()
	job := newExample()
	for _, f := range changes {
		f(job)
	}
	got := job.check()
	if len(got) != min(len(want), 1) || want != "" && got[0].violation != want {
		t.Errorf("%s: want only %q, got:\n%s", name, want, formatFindings(got))
	}
}

var (
	first  = put("d/a", "new")
	second = put("c", "new")
)

func third(job *evidence) {
	lose("s")(job)
	touch(".", 35)(job)
}

func TestCheckOrder(t *testing.T) {
	expect(t, "nothing", "")
	expect(t, "one of two concurrent calls", "", first)
	expect(t, "the other", "", second)
	expect(t, "all", "", first, second, third)
	expect(t, "effect without one cause", wrongContents, first, third)
	expect(t, "effect without the other", wrongContents, second, third)
	expect(t, "half a write", wrongContents, put("c", "nld"))
	expect(t, "the future", wrongContents, first, func(job *evidence) { job.samples[0].interval = interval{6, 7} })

	interrupted := func(job *evidence) {
		job.calls[2].end = never
		job.calls[2].err = errTaskEnded
	}
	expect(t, "without an interrupted call", "", interrupted, second, third, waited(50, never))
	expect(t, "with it", "", interrupted, first, second, third, waited(50, never))
	expect(t, "it excuses no other", wrongContents, interrupted, first, third)
}

func TestCheckAge(t *testing.T) {
	expect(t, "before the wait", tooOld, waited(50, 21))
	expect(t, "only a later call", tooOld, second, waited(50, 21))
	expect(t, "as promised", "", first, waited(50, 21))
	expect(t, "the wait had not returned", "", waited(200, 21))
	expect(t, "not final", tooOld, first, second, waited(50, never))
}

func TestCheckEntries(t *testing.T) {
	expect(t, "missing", wrongContents, lose("d/link"))
	expect(t, "needless conflict", wrongContents, put("c.benchfs-conflict-1", "old"))
	expect(t, "short", wrongContents, put("c", "ne"))
	expect(t, "target", wrongContents, alter("s", func(e *entry) { e.Data = "d/b" }))
	expect(t, "type", wrongContents, alter("s", func(e *entry) { e.Mode = fileMode }))
	expect(t, "split link", wrongAttributes, alter("d/link", func(e *entry) { e.File = "other" }))
	expect(t, "joined files", wrongAttributes, alter("c", func(e *entry) { e.File = "a" }))
	expect(t, "no marker", wrongAttributes, alter("d", func(e *entry) { *e = entry{Mode: unix.S_IFDIR, Bare: true} }))
	expect(t, "stamped early", wrongAttributes, first, touch("d/a", 9))
	expect(t, "stamped late", wrongAttributes, first, touch("d/a", 21))
	expect(t, "directory not stamped", wrongAttributes, first, second, lose("s"))
	for name := range newRestored() {
		expect(t, "mtime of "+name, wrongAttributes, touch(name, 2))
		expect(t, "mode of "+name, wrongAttributes, alter(name, func(e *entry) { e.Mode |= unix.S_ISGID }))
	}
}

// A write may have the time of its mount's return only if it was buffered, and another host has used the file.
func TestCheckLateFlush(t *testing.T) {
	const s = int64(time.Second)

	add := func(host int, begin, end int64, r request) change {
		return func(job *evidence) { job.finish(job.begin(host, r, begin), nil, end) }
	}
	pause := func(host int, begin int64) change {
		return func(job *evidence) { job.outages = append(job.outages, outage{host, interval{begin, 20 * s}}) }
	}
	touched := func(begin, end int64) change {
		return add(1, begin, end, request{Op: opSetMtime, Path: "out/d/a", Mtime: 7})
	}
	late := func(mtime int64) change {
		return func(job *evidence) {
			job.samples[0].interval = interval{100 * s, 101 * s}
			first(job)
			second(job)
			third(job)
			touch("d/a", mtime)(job)
		}
	}
	paused := pause(0, s)
	closed := add(0, 45, 46, request{Op: opClose, Handle: 1})
	used := touched(2*s, 6*s)

	expect(t, "flushed late", "", paused, used, late(21*s))
	expect(t, "flushed in time", "", paused, used, late(7))
	expect(t, "waited until the return", "", paused, touched(16*s, 20*s+1), late(21*s))
	expect(t, "answered by the mount", wrongAttributes, paused, touched(19*s, 20*s+1), late(21*s))
	expect(t, "no outage", wrongAttributes, used, late(21*s))
	expect(t, "outage of another host", wrongAttributes, pause(2, s), used, late(21*s))
	expect(t, "no other user", wrongAttributes, paused, late(21*s))
	expect(t, "closed before", wrongAttributes, paused, closed, used, late(21*s))
	expect(t, "written long before", wrongAttributes, pause(0, 10*s), touched(11*s, 15*s), late(21*s))
	expect(t, "before the return", wrongAttributes, paused, used, late(19*s))
	expect(t, "long after the return", wrongAttributes, paused, used, late(60*s))
}

func TestCheckEdits(t *testing.T) {
	expect(t, "lost", editLost, edited(6))
	expect(t, "added", "", edited(6), put("d/x", "mine"), touch("d", 6))
	expect(t, "in place", "", edited(6), put("c", "mine"))
	expect(t, "moved away", "", edited(6), second, put("c.benchfs-conflict-1", "mine"))
	expect(t, "keeps the job's version out", wrongContents, edited(6), first, put("c", "mine"), third)
	displaced := put("c.benchfs-conflict-1", "mine")
	expect(t, "moved away and not put back", wrongContents, edited(6), lose("c"), displaced)
	expect(t, "moved away for nothing", wrongContents, edited(6), first, lose("c"), displaced, third)
	expect(t, "excuses no other file", wrongContents, edited(6), put("c", "mine"), lose("d/a"))
}

func TestCheckReads(t *testing.T) {
	read := func(name, got string) change {
		return func(job *evidence) {
			w := &workload{history: job.history, execute: func(int, request) (string, error) { return got, nil }}
			open := request{Op: opOpen, Path: name, Handle: 3}
			_ = w.perform(0, open, request{Op: opRead, Handle: 3, Off: 1, Size: 9})
		}
	}
	lossy := func(job *evidence) { job.lossyFrom = 50 }

	expect(t, "right", "", read("out/c", "ew"))
	expect(t, "stale", wrongRead, read("out/c", "ld"))
	expect(t, "zeros", wrongRead, read("out/c", "\x00\x00"))
	expect(t, "short", wrongRead, read("out/c", "e"))
	expect(t, "lost write", "", lossy, read("out/c", "ld"))
	expect(t, "nothing to lose", wrongRead, lossy, read("out/d/b", "\x00\x00"))
}

// TestModelMatchesLocalDirectory runs concurrent programs on a local file system, and reads it while they are frozen
// just before or after a call. The checker must accept each such sample, and reject it after any one change.
func TestModelMatchesLocalDirectory(t *testing.T) {
	defer unix.Umask(unix.Umask(0))
	used := map[op]bool{}
	for seed := range uint64(3) {
		job := runLocally(t, seed)
		for _, c := range job.calls {
			used[c.Op] = true
			if c.err != nil {
				t.Fatalf("seed %d: %v", seed, c)
			}
		}
		if found := job.check(); len(found) > 0 {
			t.Fatalf("seed %d: %s", seed, formatFindings(found))
		}

		final := job.samples[len(job.samples)-1]
		name := slices.Max(slices.Collect(maps.Keys(final.tree)))
		grow := alter(name, func(e *entry) { e.Data += "x" })
		for i, corrupt := range []change{lose(name), touch(name, 7), grow} {
			job.samples = []sample{{"corrupt", maps.Clone(final.tree), final.interval}}
			corrupt(job)
			if len(job.check()) == 0 {
				t.Errorf("seed %d: change %d of %q passes", seed, i, name)
			}
		}
	}
	if len(used) < 15 { // of 17; the rarest depend on how the programs interleave
		t.Errorf("the programs use only %v", used)
	}
}

func runLocally(t *testing.T, seed uint64) *evidence {
	local := executor{dir: t.TempDir()}
	top := path.Join(local.dir, topDir)
	if err := os.Chmod(local.dir, 0o700); err != nil { // it may have inherited the setgid bit
		t.Fatal(err)
	}
	if err := os.Mkdir(top, 0o755); err != nil {
		t.Fatal(err)
	}
	empty, err := readTree(top, "")
	if err != nil {
		t.Fatal(err)
	}

	// The kernel stamps files with a coarse clock, which can lag on a loaded machine.
	job := &evidence{history: newHistory(empty), early: time.Minute}
	takeSample := func() {
		begin := now()
		if found, err := readUnlocked(top); err == nil {
			job.samples = append(job.samples, sample{"frozen", found, interval{begin, now()}})
			job.promises = append(job.promises, promise{begin, begin})
		} else if !os.IsNotExist(err) {
			t.Error(err)
		}
	}

	var frozen sync.Mutex
	calls := 0
	w := &workload{history: job.history, names: slices.Concat(oddNames, rawNames)}
	w.execute = func(_ int, r request) (string, error) {
		frozen.Lock()
		defer frozen.Unlock()
		calls++
		if calls%40 == 0 {
			takeSample()
		}
		if r.Op == opRead {
			return local.read(r)
		}
		r.Flags &^= unix.O_DIRECT // a disk would demand alignment
		return "", local.execute(r)
	}
	_ = w.perform(0, request{Op: opMkdir, Path: sideDir, Mode: 0o755}) // the history has the error

	var programs sync.WaitGroup
	for host := range numHosts {
		p := &program{workload: w, rand: rand.New(rand.NewPCG(seed, uint64(host))), host: host, dir: topDir}
		programs.Go(func() {
			for range 80 {
				p.runStep()
			}
		})
	}
	programs.Wait()
	takeSample()

	for _, fd := range local.fds.Range {
		_ = unix.Close(fd.(int))
	}
	for name, i := range w.current.list(".") {
		if isDir(w.current[i].mode) {
			_ = os.Chmod(path.Join(local.dir, name), 0o700) // the test's clean-up reports a failure
		}
	}
	return job
}

// readUnlocked reads a tree as root would.
func readUnlocked(dir string) (tree, error) {
	t, err := readTree(dir, "")
	for name, e := range t {
		if !e.Unreadable {
			continue
		}
		_ = os.Chmod(path.Join(dir, name), 0o400) // a failure shows as wrong data
		e.Data = readFile(path.Join(dir, name))
		_ = os.Chmod(path.Join(dir, name), 0)
		t[name] = e
	}
	return t, err
}

// TestLongProgramsLeaveRoom checks that the programs clean up before they fill the disks. They take turns for a fixed
// number of steps on the model alone, so the test does not show how far concurrent steps can exceed pinnedBudget.
func TestLongProgramsLeaveRoom(t *testing.T) {
	plan := jobPlan{replicas: numHosts} // each host then stores every file
	room := plan.diskBytes() * (100 - ballastPercent) / 100

	for seed := range uint64(2) {
		w := &workload{history: newHistory(newRestored()), names: oddNames}
		w.execute = func(int, request) (string, error) { return "", nil }
		_ = w.perform(0, request{Op: opMkdir, Path: sideDir, Mode: 0o755}) // never fails

		random := rand.New(rand.NewPCG(seed, 0))
		var programs []*program
		for i := range numHosts * maxRanks {
			programs = append(programs, &program{
				workload: w, rand: random, host: i % numHosts, rank: i / numHosts, dir: topDir,
			})
		}

		for step := range 1500 {
			programs[step%len(programs)].runStep()
			if pinned := w.countPinnedBytes(); pinned > room*3/4 {
				t.Fatalf("seed %d, step %d: %d of %d bytes cannot be released", seed, step, pinned, room)
			}
		}
	}
}

func TestCountPinnedBytes(t *testing.T) {
	w := &workload{history: newHistory(tree{".": {Mode: unix.S_IFDIR | 0o755}})}
	w.execute = func(int, request) (string, error) { return "", nil }
	check := func(what string, want int, step ...request) {
		t.Helper()
		_ = w.perform(0, step...) // never fails
		if got := w.countPinnedBytes(); got != want {
			t.Errorf("%s: %d bytes, want %d", what, got, want)
		}
	}

	check("open for writing, with a hole", 3,
		request{Op: opOpen, Path: "out/f", Handle: 1, Flags: unix.O_WRONLY},
		request{Op: opWrite, Handle: 1, Off: 100, Data: "abc"})
	check("closed", 0, request{Op: opClose, Handle: 1})
	check("open for reading", 0, request{Op: opOpen, Path: "out/f", Handle: 2})
	check("also linked outside", 0, request{Op: opLink, Path: "out/f", To: "f"})
	check("only outside", 3, request{Op: opUnlink, Path: "out/f"})
	check("open without a name", 3, request{Op: opUnlink, Path: "f"})
	check("gone", 0, request{Op: opClose, Handle: 2})
}

func TestPlansCoverAllFaults(t *testing.T) {
	var all strings.Builder
	for seed := uint64(1); seed <= 500; seed += seriesLength {
		p := newPlan(seed, []storage.Kind{{Name: "tmpfs"}})
		if !reflect.DeepEqual(p, newPlan(seed, []storage.Kind{{Name: "tmpfs"}})) {
			t.Fatalf("seed %d has two plans", seed)
		}
		for _, j := range p.jobs {
			all.WriteString(j.String())
		}
	}
	for _, k := range jobfault.Kinds {
		if !strings.Contains(all.String(), `"`+k.String()+" (") {
			t.Errorf("no plan has %v", k)
		}
	}
}
