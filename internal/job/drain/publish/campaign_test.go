package publish

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"path"
	"slices"
	"strconv"
	"strings"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/test/support/tier"
)

// trial runs a scenario on generated trees, with an event before one operation.
type trial struct {
	*testing.T
	site   *site
	states []model
	keep   string
	worst  bool // see journal
	random *rand.Rand

	point      int // -1 to count the operations
	operations int
	fired      operation

	edited           map[string]string // the path of each word
	isEditConcurrent bool              // the owner has written while the job was changing names outside the work area
}

// arm schedules the trial's event.
func (c *trial) arm(a *actor, event func(operation) error) {
	if c.point < 0 {
		a.setHook(func(operation) error {
			c.operations++
			return nil
		})
		return
	}

	a.interrupt(c.point, func(op operation) error {
		c.Logf("before %q", op)
		c.fired = op
		return event(op)
	})
}

// start returns a drain that has published the first state.
func (c *trial) start() *job {
	j := c.site.drain("first")
	j.publish(c.states[0], "")
	c.site.watch(c.states[:2]...)
	return j
}

// addJournal makes most crashes power cuts.
func (c *trial) addJournal(a *actor) {
	if c.site.kind != inS3 && (c.worst || c.random.IntN(4) > 0) {
		a.journal = &journal{stash: c.TempDir(), worst: c.worst || c.random.IntN(2) == 0}
	}
}

var scenarios = []struct {
	name string
	run  func(*trial)
}{
	{"crash", crashCommit},
	{"recovery", crashRecovery},
	{"undo", crashUndo},
	{"error", failOperation},
	{"edit", editConcurrently},
	{"edit-later", editAfterCrash},
	{"rival", pauseForRival},
	{"several", crashSeveral},
	{"survivors", crashLastRound},
}

// readCount returns the number in a variable, or else the one for this tier.
func readCount(t *testing.T, variable string, short, long int) int {
	if text := os.Getenv(variable); text != "" {
		n, err := strconv.Atoi(text)
		must(t, err)
		return n
	}

	if tier.Is(tier.Long) {
		return long
	}
	return short
}

// runCampaign tries up to points operations of each scenario and seed.
func runCampaign(t *testing.T, kinds []kind, seeds, points int) {
	first := tier.Seed(t)
	defer func(old int) { parallelism = old }(parallelism)
	parallelism = 1

	for seed := first; seed < first+uint64(seeds); seed++ {
		for i, scenario := range scenarios {
			k := kinds[(int(seed)+i)%len(kinds)]
			run := func(point int) (operations int) {
				passed := t.Run(fmt.Sprintf("%s-%s-%d/%d", scenario.name, k, seed, point), func(t *testing.T) {
					c := &trial{T: t, site: newSite(t, k), states: generate(seed*100+uint64(i), k, 4), point: point}
					c.random = rand.New(rand.NewPCG(seed, uint64(point)))
					c.keep = []string{"", "set"}[seed%2]

					scenario.run(c)
					operations = c.operations
				})
				if !passed {
					return -1
				}
				return operations
			}

			order := rand.New(rand.NewPCG(seed, uint64(i))).Perm(run(-1) + 1)
			for _, point := range order[:min(points, len(order))] {
				if run(point) < 0 {
					break
				}
			}
		}
	}
}

func TestCampaign(t *testing.T) {
	seeds := readCount(t, "BENCHFS_TEST_PUBLISH_SEEDS", 2, 20)
	points := readCount(t, "BENCHFS_TEST_PUBLISH_POINTS", 6, 1000)
	runCampaign(t, []kind{local, network, linkless, local, projects, sshfs}, seeds, points)
}

// A missing safeguard may show at only one operation, so each of them is tried for one small pair of trees.
func TestEachOperation(t *testing.T) {
	defer func(old int) { parallelism = old }(parallelism)
	parallelism = 1

	before := parseModel("large=" + filler + " a=1 gone/f=2 log=1")
	after := parseModel("a=3 large=new" + filler + " new/f=4 log=123")
	later := parseModel("large=later" + filler + " log=1235")

	runs := map[string]func(*trial){"crash": crashCommit, "edit": editConcurrently, "rival": pauseForRival}
	for name, run := range runs {
		for point, more := 0, true; more; point++ {
			more = false
			t.Run(fmt.Sprint(name, "/", point), func(t *testing.T) {
				c := &trial{T: t, site: newSite(t, local), states: []model{before, after, later, later}, point: point}
				c.random = rand.New(rand.NewPCG(1, uint64(point)))
				c.worst = true

				run(c)
				more = c.fired != operation{}
			})
		}
	}
}

// listAllowed returns the states that may be left by a commit from the first state to the second.
func (c *trial) listAllowed(err error) []model {
	pending, isPending := errors.AsType[*PendingError](err)
	switch {
	case isPending && pending.inDoubt:
		return c.states[:2]
	case isPending, err == nil:
		return c.states[1:2]
	}
	return c.states[:1]
}

// conclude checks that a destination shows one of the states, and that another job can continue from it.
func (c *trial) conclude(allowed ...model) {
	c.Helper()
	if c.random.IntN(2) == 0 {
		c.site.recover()
		allowed = []model{allowed[c.site.expect(allowed...)]}
	}

	j := c.site.drain("last")
	state := allowed[c.site.expect(allowed...)]
	j.expectManifest(c, state)

	if len(j.Recovery().Kept) > 0 && c.random.IntN(2) == 0 {
		j = c.site.undo("set")
		state = c.states[0]
		c.site.expect(state)
	}

	j.restore(state)
	c.site.watch(state, c.states[3])
	j.publish(c.states[3], "")
	j.end()
	c.site.expect(c.states[3])
}

func crashCommit(c *trial) {
	j := c.start()
	c.addJournal(j.actor)
	c.arm(j.actor, crash)

	_, err := commitAll(c.states[1], c.keep, j)
	must(c, j.journal.cutPower(c.random))
	c.conclude(c.listAllowed(err)...)
}

// crashAfterRecord stops an actor n operations after it has written a record.
func crashAfterRecord(a *actor, n int) {
	recorded := false
	a.setHook(func(op operation) error {
		if recorded {
			n--
		}
		if n < 0 {
			return errCrashed
		}

		recorded = recorded || path.Base(op.path) == recordFile || path.Base(op.to) == recordFile
		return nil
	})
}

func crashRecovery(c *trial) {
	j := c.start()
	crashAfterRecord(j.actor, 1+c.random.IntN(20))
	_, _ = commitAll(c.states[1], c.keep, j)

	a := &actor{}
	c.addJournal(a)
	c.arm(a, crash)
	_, _ = c.site.openAs(a, Options{Job: pick(c.random, "first", "second"), Exclusive: true})

	must(c, a.journal.cutPower(c.random))
	c.conclude(c.states[1])
}

func crashUndo(c *trial) {
	j := c.start()
	c.site.watch(c.states...)
	j.publish(c.states[1], "set")
	j.publish(c.states[2], "set")

	// A requeued job has failed too.
	j = c.site.drain("second")
	j.restore(c.states[2])
	j.publish(c.states[3], "later")

	a := &actor{}
	c.addJournal(a)
	c.arm(a, crash)
	_, _ = Undo(c.site.bind(a), c.site.location, "set")
	must(c, a.journal.cutPower(c.random))

	c.site.recover()
	c.site.expect(c.states[3], c.states[0])

	ctx := c.site.bind(&actor{})
	_, err := Undo(ctx, c.site.location, "set")
	must(c, err)
	c.site.expect(c.states[0])

	// The first undo has destroyed nothing.
	_, err = Undo(ctx, c.site.location, c.site.recover().Kept[2].ID)
	must(c, err)
	c.site.expect(c.states[3])
}

func failOperation(c *trial) {
	j := c.start()
	c.site.watch(c.states...)
	ctx := j.ctx
	hasGivenWay := false
	j.warn = func(line string) { hasGivenWay = hasGivenWay || strings.Contains(line, "old versions") }

	var cancel context.CancelFunc
	j.ctx, cancel = context.WithCancel(ctx)
	defer cancel()

	c.arm(j.actor, func(operation) error {
		err := pick(c.random, error(unix.ENOSPC), errLostReply, context.Canceled)
		if err == context.Canceled {
			cancel()
		}
		return err
	})

	_, err := commitAll(c.states[1], "set", j)
	j.setHook(nil)
	j.ctx = ctx

	if pending, ok := errors.AsType[*PendingError](err); ok {
		results, err := pending.Resume(ctx)
		must(c, err)
		j.advance(c.states[1], results[0])
	} else if err != nil {
		must(c, j.abortLeftover(ctx))
		c.site.expect(c.states[0])
		j.publish(c.states[1], "set")
	}
	c.site.expect(c.states[1])

	// The versions must be right, or these would find conflicts.
	j.publish(c.states[2], "set")
	c.site.expect(c.states[2])

	// An undo may stop short of the first state only if both the job and the undo say so.
	u, err := Undo(ctx, c.site.location, "set")
	if err != nil || len(u.Lost)+len(u.Conflicts) > 0 || u.IsPartial != hasGivenWay {
		c.Fatalf("Undo returned %+v, %v", u, err)
	}
	undone := c.states[0]
	if u.IsPartial {
		undone = c.states[1]
	}

	j = c.site.drain("after undo")
	c.site.expect(undone)
	j.restore(undone)

	j.publish(c.states[3], "")
	j.end()
	c.site.expect(c.states[3])
}

// edit changes some paths as the owner would, and returns the words that it has written.
func (c *trial) edit() (words []string) {
	now := c.site.read()
	var edited []string
	c.edited = map[string]string{}

	for i := range 4 {
		name := pick(c.random, append(pick(c.random, c.states[:2]...).listPaths(), "large")...)
		if now[name].mode.IsDir() {
			name = path.Join(name, "notes")
		}

		old, exists := now[name]
		word := fmt.Sprintf("OWNER%d", i)
		appends := exists && old.mode.IsRegular() && c.random.IntN(2) == 0
		if !now[path.Dir(name)].mode.IsDir() || slices.Contains(edited, name) {
			continue
		}
		edited = append(edited, name)

		err := c.site.write(name, word, appends)
		if !store.IsDenied(err) {
			must(c, err)
			c.Logf("%s is in %.60q (appended: %v)", word, name, appends)
			c.edited[word] = name
			words = append(words, word)
		}
	}
	return words
}

// write appends to a file, or replaces it.
func (s *site) write(name, text string, appends bool) error {
	if s.kind == inS3 {
		return s.put(name, node{mode: 0o644, data: []byte(text)})
	}

	if !appends {
		if err := ignoreMissing(os.Remove(s.join(name))); err != nil {
			return err
		}
	}

	f, err := os.OpenFile(s.join(name), os.O_WRONLY|os.O_CREATE|os.O_APPEND, 0o644)
	if err != nil {
		return err
	}
	_, err = f.WriteString(text)
	return errors.Join(err, f.Close())
}

// expectEdits checks that no word is lost, and that each file of want is there unless an edit has taken its place.
func (c *trial) expectEdits(words []string, want model, conflicts []Conflict) {
	c.Helper()
	got := c.site.read()

	// An edit that precedes the job's changes must be moved out of the way, so only a concurrent one may shadow.
	if c.site.kind == inS3 && c.isEditConcurrent {
		c.site.addShadowed(got, want)
	}

	for _, word := range words {
		hasWord := func(name string) bool { return bytes.Contains(got[name].data, []byte(word)) }
		if !slices.ContainsFunc(got.listPaths(), hasWord) {
			c.Errorf("%s is lost", word)
		}
	}

	for name, n := range want {
		isEqual := got[name].id != "" && got[name].mode.Type() == n.mode.Type() && bytes.Equal(got[name].data, n.data)
		isEdited := bytes.Contains(got[name].data, []byte("OWNER")) || slices.Contains(conflicts, Conflict{Path: name})
		if !isEqual && !isEdited {
			c.Errorf("%q is %s, want %s", name, got.describe(name, local), want.describe(name, local))
		}
	}

	for _, conflict := range conflicts {
		if conflict.SavedAs != "" && got[conflict.SavedAs].id == "" {
			c.Errorf("%q does not exist", conflict.SavedAs)
		}
	}
}

// isUnderWay reports whether op is part of the step or the patch that changes a path.
func isUnderWay(t *txn, op operation, name string) bool {
	i, hasStep := t.steps[name]
	isLinked := hasStep && t.Steps[i].Patched != None && isInArea(op.path)
	return isLinked || op.path == name || op.to == name
}

func editConcurrently(c *trial) {
	j := c.start()
	var words []string
	c.arm(j.actor, func(op operation) error {
		words = c.edit()

		// A step looks at its path and then acts. The contract does not cover an edit in between, or during a patch.
		if j.isPending() {
			words = slices.DeleteFunc(words, func(word string) bool {
				return isUnderWay(j.current, op, c.edited[word])
			})
		}
		c.isEditConcurrent = !isInArea(op.path)
		return nil
	})

	result := j.publish(c.states[1], c.keep)
	j.setHook(nil)
	c.expectEdits(words, c.states[1], result.Conflicts)

	// The job must not have taken an edit for its own work.
	c.site.lasting = nil
	j.publish(model{".": c.states[0]["."]}, "")
	j.end()
	c.expectEdits(words, nil, nil)
}

func editAfterCrash(c *trial) {
	j := c.start()
	c.arm(j.actor, crash)
	_, err := commitAll(c.states[1], c.keep, j)
	words := c.edit()

	j = c.site.drain("second")
	j.end()

	want := c.states[0]
	if j.Recovery().RolledForward {
		want = c.states[1]
	} else if allowed := c.listAllowed(err); len(allowed) == 1 {
		want = allowed[0]
	}
	c.expectEdits(words, want, j.Recovery().Conflicts)
}

// pauseForRival lets another job or a successor do all its work while the first is about to make an operation.
func pauseForRival(c *trial) {
	j := c.start()
	c.site.watch(c.states...)
	var warnings []string
	j.warn = func(line string) { warnings = append(warnings, line) }

	var rival *job
	c.arm(j.actor, func(operation) error {
		name := pick(c.random, "first", "second")
		rival = c.site.open(Options{Job: name, Exclusive: true, Successor: name == "first"})
		rival.restore(c.states[c.site.expect(c.states[:2]...)])

		// Going back puts the very versions there that the paused job expects.
		rival.publish(pick(c.random, c.states[0], c.states[2]), "")
		return nil
	})

	_, err := commitAll(c.states[1], c.keep, j)
	must(c, ignoreSuperseded(err))
	if rival == nil {
		return
	}

	if _, err := commitAll(c.states[3], "", j); !errors.Is(err, ErrSuperseded) && !errors.Is(err, errPending) {
		c.Fatalf("a fenced job's commit returned %v", err)
	}
	must(c, j.Close(j.ctx, false), rival.CheckOwner(rival.ctx))

	// In S3, the one request that was under way is fenced only by a condition on its object.
	op := c.fired
	switch {
	case op.call == "write" && c.site.kind != inS3:
		c.expectEdits(nil, rival.state, nil) // it repeats the same bytes, but changes the mtime
	case c.site.kind != inS3 || isInArea(op.path):
		c.site.expect(rival.state)
	case op.call != "DELETE":
		c.removeLateMarker(op, rival.state, warnings)

		files := model{}
		for name, n := range rival.state {
			if !n.mode.IsDir() {
				files[name] = n
			}
		}
		c.expectEdits(nil, files, nil)
	}
}

// removeLateMarker does what the user must do if a paused job has stored a directory's marker beside its rival's file
// of the same name. No condition on one key can prevent that. The file must be intact, and the job must have named it.
func (c *trial) removeLateMarker(op operation, state model, warnings []string) {
	name, isMarker := strings.CutSuffix(op.path, "/")
	if n, exists := state[name]; op.call != "PUT" || !isMarker || !exists || n.mode.IsDir() {
		return
	}

	if !strings.Contains(strings.Join(warnings, "\n"), filetree.Quote(name)) {
		c.Errorf("the warnings are %q, want one that names %q", warnings, name)
	}
	must(c, (&bucket{store: c.site.bucket}).delete(c.Context(), op.path))
}

func crashSeveral(c *trial) {
	// One recovery reaches both destinations, and cannot alter the system calls of each in another way.
	if c.site.kind != inS3 {
		c.site.kind = local
	}

	other := newSite(c.T, local)
	jobs := []*job{c.start(), nil}

	var err error
	jobs[1], err = other.openAs(jobs[0].actor, Options{Job: "first", Exclusive: true})
	must(c, err)
	jobs[1].publish(c.states[0], "")

	c.arm(jobs[0].actor, crash)
	_, err = commitAll(c.states[1], c.keep, jobs...)

	recoverAt := func(s *site, a *actor) error {
		peers := []string{c.site.location.Address(), other.location.Address()}
		_, err := Recover(bindRequests(other.bind(a), a), s.location, peers...)
		return err
	}

	sites := []*site{c.site, other}
	a := &actor{}
	a.interrupt(c.random.IntN(60), crash)
	_ = recoverAt(pick(c.random, sites...), a)

	for _, i := range c.random.Perm(len(sites)) {
		must(c, recoverAt(sites[i], &actor{}))
	}

	allowed := c.listAllowed(err)
	c.site.expect(allowed[other.expect(allowed...)])
}

// crashLastRound checks that what was staged is either published or saved as survivors, exactly once.
func crashLastRound(c *trial) {
	j := c.start()
	tx := j.diff(c.states[1], c.states[0].listPaths())
	must(c, j.Announce(j.ctx, tx.Files, tx.Dirs))

	j.interrupt(max(0, c.point)%3*c.random.IntN(50), crash)
	_, _ = Commit(j.ctx, tx)

	a := &actor{}
	c.addJournal(a)
	c.arm(a, crash)
	_, _ = c.site.openAs(a, Options{Job: "second", Exclusive: true})
	must(c, a.journal.cutPower(c.random))

	survivors := c.site.drain("third").Recovery().Survivors
	if len(survivors) == 0 && slices.ContainsFunc(tx.Files, func(f File) bool { return f.Staged != "" }) {
		c.site.expect(c.states[1])
	}
	if len(survivors) == 0 {
		return
	}

	got := c.site.read()
	for _, f := range tx.Files {
		name := f.Names[0].Path
		saved := got[survivors[0]+"/"+name]
		if saved.id == "" || saved.mode.Type() != f.Mode.Type() || !bytes.Equal(saved.data, c.states[1][name].data) {
			c.Errorf("%q has not survived", name)
		}
	}

	got.removeTree(survivors[0])
	if differences := compare(got, c.states[0], c.site.kind); differences != "" {
		c.Error("beside the survivors:", differences)
	}
}
