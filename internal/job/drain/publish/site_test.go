package publish

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"path"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/job/manifest"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/s3"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/test/support/sandbox"
)

func TestMain(m *testing.M) {
	// The sandbox cannot write golden files.
	if !slices.Contains(os.Args, "-update") {
		sandbox.EnterAsUser() // root would not notice a missing permission
	}
	minUnchangedBytes = 64
	maxRewrittenBytes = 256
	copyBytes = minAlignment
	os.Exit(m.Run())
}

func must(t testing.TB, errs ...error) {
	t.Helper()
	if err := errors.Join(errs...); err != nil {
		t.Fatal(err)
	}
}

// kind is a kind of destination. All but S3 are local directories whose system calls an actor alters.
type kind string

const (
	local    kind = "local"
	network  kind = "network"  // no flags for rename, no fallocate, and mtimes in seconds
	linkless kind = "linkless" // no hard links
	projects kind = "projects" // EXDEV between the top and its subdirectories
	sshfs    kind = "sshfs"    // hard links and the times of symlinks must not be attempted
	inS3     kind = "s3"
)

func (k kind) hasLinks() bool { return k != linkless && k != projects && k != sshfs }

// findLimits returns what a check of the storage would.
func (k kind) findLimits() store.Limits {
	switch k {
	case network:
		return store.NoExactMtimes
	case linkless:
		return store.NoHardLinks
	case sshfs:
		return store.NoHardLinks | store.NoSymlinkMtimes
	}
	return 0
}

func (k kind) round(t posix.Time) posix.Time {
	if k == network {
		return t - t%1e9
	}
	return t
}

// refuse returns the error of an operation that this kind lacks.
func (k kind) refuse(op operation) error {
	inProject := func(name string) bool { return strings.Contains(name, "/") && !isInArea(name) }

	switch {
	case k == network && (op.call == "rename2" || op.call == "fallocate"):
		return unix.EINVAL
	case k == linkless && op.call == "link":
		return unix.EPERM
	case k == projects && op.to != "" && inProject(op.path) != inProject(op.to):
		return unix.EXDEV
	}
	return nil
}

// site is a destination, as its owner sees it.
type site struct {
	t        *testing.T
	kind     kind
	location store.Location
	bucket   *s3.Bucket
	lasting  []string // the names that must exist after each operation of any process
	checkErr error    // of each check of the storage
}

func newSite(t *testing.T, k kind) *site {
	s := &site{t: t, kind: k}
	if k == inS3 {
		s.connect()
		return s
	}

	s.location.Path = store.RawString(t.TempDir())
	t.Cleanup(func() { s.walk(model{}, ".", false) })
	return s
}

func (s *site) join(name string) string { return path.Join(s.location.String(), name) }

func setMtime(name string, mtime posix.Time) error {
	times := []unix.Timespec{{Nsec: unix.UTIME_OMIT}, unix.NsecToTimespec(int64(mtime))}
	return unix.UtimesNanoAt(unix.AT_FDCWD, name, times, unix.AT_SYMLINK_NOFOLLOW)
}

// put stores a regular file.
func (s *site) put(name string, n node) error {
	if s.kind == inS3 {
		_, err := s.bucket.Put(s.t.Context(), store.Entry{Path: name, Mode: n.mode, Mtime: n.mtime}, n.data)
		return err
	}

	name = s.join(name)
	return errors.Join(os.WriteFile(name, n.data, 0o600), setMtime(name, s.kind.round(n.mtime)), os.Chmod(name, n.mode))
}

// read returns all but the work area.
func (s *site) read() model {
	m := model{}
	if s.kind == inS3 {
		s.readObjects(m)
	} else {
		s.walk(m, ".", true)
	}
	return m
}

func (s *site) walk(m model, name string, relock bool) {
	full := s.join(name)
	info, err := os.Lstat(full)
	must(s.t, err)

	n := node{id: fmt.Sprint(info.Sys().(*syscall.Stat_t).Ino), mode: info.Mode(), mtime: posix.TimeOf(info.ModTime())}
	if n.mode&0o400 == 0 || n.mode.IsDir() && n.mode&0o700 != 0o700 {
		must(s.t, os.Chmod(full, n.mode|0o700))
		if relock {
			defer func() { must(s.t, os.Chmod(full, n.mode)) }()
		}
	}

	switch n.mode.Type() {
	case 0:
		n.data, err = os.ReadFile(full)
		must(s.t, err)
	case fs.ModeSymlink:
		target, err := os.Readlink(full)
		must(s.t, err)
		n.data = []byte(target)
	case fs.ModeDir:
		children, err := os.ReadDir(full)
		must(s.t, err)
		for _, child := range children {
			if child.Name() != store.WorkDir {
				s.walk(m, path.Join(name, child.Name()), relock)
			}
		}
	}
	m[name] = n
}

// expect returns the index of the first state that the destination shows.
func (s *site) expect(states ...model) int {
	s.t.Helper()
	got := s.read()

	var text string
	for i, want := range states {
		differences := compare(got, want, s.kind)
		if differences == "" {
			return i
		}
		text += fmt.Sprintf("\nagainst state %d:%s", i, differences)
	}

	s.t.Fatal("the destination shows no allowed state:", text)
	return -1
}

// watch demands that the names which all states have never vanish, unless a file turns into a directory or the reverse.
func (s *site) watch(states ...model) {
	s.lasting = slices.DeleteFunc(states[0].listPaths(), func(name string) bool {
		return slices.ContainsFunc(states, func(m model) bool {
			return m[name].id == "" || m[name].mode.IsDir() != states[0][name].mode.IsDir()
		})
	})
}

func (s *site) checkNames(after operation) {
	for _, name := range s.lasting {
		if _, err := os.Lstat(s.join(name)); store.IsMissing(err) {
			s.t.Errorf("%.60q is absent after %q", name, after)
		}
	}
}

// checkLimits reports the calls that sshfs accepts, but that affect other files.
func (s *site) checkLimits(op operation) {
	if s.kind != sshfs {
		return
	}
	if _, err := os.Readlink(s.join(op.path)); op.call == "link" || op.call == "utimes" && err == nil {
		s.t.Errorf("%q ignores the limits of the storage", op)
	}
}

// undo runs an undo that must bring back everything, and returns the next job.
func (s *site) undo(id string) *job {
	s.t.Helper()
	undone, err := Undo(s.bind(&actor{}), s.location, id)
	if err != nil || len(undone.Lost)+len(undone.Conflicts) > 0 || undone.IsPartial {
		s.t.Fatalf("Undo returned %+v, %v", undone, err)
	}
	return s.drain("after undo")
}

// expectNoArea allows only for a manifest, with the tag that it needs.
func (s *site) expectNoArea() {
	s.t.Helper()
	var left []string
	if s.kind == inS3 {
		entries, err := (&bucket{store: s.bucket}).listBelow(s.t.Context(), store.WorkDir+"/", 0)
		must(s.t, err)
		for _, e := range entries {
			left = append(left, e.Path)
		}
	} else if entries, err := os.ReadDir(s.join(store.WorkDir)); !store.IsMissing(err) {
		must(s.t, err)
		left = append(left, store.WorkDir)
		for _, e := range entries {
			left = append(left, store.WorkDir+"/"+e.Name())
		}
	}

	isManifest := func(name string) bool { return strings.HasPrefix(name, store.WorkDir+"/"+manifest.FilePrefix) }
	if slices.ContainsFunc(left, isManifest) && slices.Contains(left, store.WorkDirTag) {
		left = slices.DeleteFunc(left, func(name string) bool {
			return isManifest(name) || name == store.WorkDirTag || name == store.WorkDir
		})
	}
	if len(left) > 0 {
		s.t.Errorf("%q is left", left)
	}
}

var errCrashed = errors.New("crashed")

// actor is a process that calls its hook before each operation that changes a destination.
type actor struct {
	mu      sync.Mutex
	hook    func(op operation) error
	journal *journal // nil unless it is to lose power
}

// errLostReply makes an operation take effect and yet fail.
var errLostReply = fmt.Errorf("lost reply: %w", unix.EIO)

func (a *actor) run(op operation, run func() error) error {
	a.mu.Lock()
	var err error
	if a.hook != nil {
		err = a.hook(op)
	}
	a.mu.Unlock()

	if err == nil {
		return run()
	}
	if err == errLostReply {
		_ = run()
	}
	return err
}

func (a *actor) setHook(hook func(operation) error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.hook = hook
}

// interrupt calls f before the n-th operation from now, counted from 0. After errCrashed, all operations fail.
func (a *actor) interrupt(n int, f func(operation) error) {
	var err error
	a.setHook(func(op operation) error {
		n--
		if n == -1 {
			err = f(op)
		} else if err != errCrashed {
			return nil
		}
		return err
	})
}

func crash(operation) error { return errCrashed }

// bind returns the context with which an actor uses the site.
func (s *site) bind(a *actor) context.Context {
	if s.kind == inS3 {
		return bindRequests(s.t.Context(), a)
	}

	ctx := WithChecker(s.t.Context(), func(context.Context, string) (store.Limits, error) {
		if s.checkErr != nil {
			return 0, s.checkErr
		}
		return s.kind.findLimits(), nil
	})

	return context.WithValue(ctx, interceptorKey{}, interceptor(func(op operation, run func() error) error {
		s.checkLimits(op)
		if err := s.kind.refuse(op); err != nil {
			return err
		}

		if op.call == "sync" {
			run = func() error { return nil } // the journal stands in for the disk
		}

		return a.run(op, func() error {
			err := a.journal.record(s, op, run)
			s.checkNames(op)
			if err == nil && (op.call == "utimes" || op.call == "mkdir") && s.kind == network {
				info, err := os.Lstat(s.join(op.path))
				must(s.t, err, setMtime(s.join(op.path), s.kind.round(posix.TimeOf(info.ModTime()))))
			}
			return err
		})
	}))
}

// job is the caller of this package, which knows what it has published.
type job struct {
	*Dest
	*actor
	site     *site
	ctx      context.Context
	state    model
	versions map[string]string
}

func (s *site) openAs(a *actor, o Options) (*job, error) {
	j := &job{actor: a, site: s, ctx: s.bind(a), state: model{}, versions: map[string]string{}}

	var err error
	j.Dest, err = Open(j.ctx, s.location, o)
	if err == nil {
		s.t.Cleanup(j.backend.close)
	}
	return j, err
}

func (s *site) open(o Options) *job {
	s.t.Helper()
	j, err := s.openAs(&actor{}, o)
	must(s.t, err)
	return j
}

func (s *site) drain(name string) *job {
	s.t.Helper()
	return s.open(Options{Job: name, Exclusive: true})
}

func (s *site) recover() Recovery {
	s.t.Helper()
	r, err := Recover(s.bind(&actor{}), s.location)
	must(s.t, err)
	return r
}

// restore makes the job continue from the state that the destination shows.
func (j *job) restore(state model) {
	j.state = state
	clear(j.versions)

	for name, n := range state {
		switch {
		case n.mode.IsDir():
		case j.site.kind == inS3:
			e, err := j.site.bucket.Stat(j.site.t.Context(), name)
			must(j.site.t, err)
			j.versions[name] = e.Version
		default:
			if j.site.kind == sshfs && n.mode.Type() == fs.ModeSymlink {
				n.mtime = j.site.read()[name].mtime
			}
			e := store.Entry{Size: int64(len(n.data)), Mtime: j.site.kind.round(n.mtime), Inode: store.Inode{Ino: 1}}
			j.versions[name] = e.StableVersion()
		}
	}
}

func (j *job) stage(n node) string {
	name := fmt.Sprint(rand.Uint64())
	must(j.site.t, ignoreMissing(j.site.put(j.StagingDir()+"/"+name, n))) // a rival may have removed the directory
	return name
}

// commitAll publishes the same state through all jobs, and stages files again whose bases are stale.
func commitAll(next model, keep string, jobs ...*job) ([]Result, error) {
	var stale []string
	for {
		var transactions []Transaction
		for _, j := range jobs {
			tx := j.diff(next, stale)
			tx.Keep = keep
			transactions = append(transactions, tx)
		}

		results, err := Commit(jobs[0].ctx, transactions...)
		if e, ok := errors.AsType[*StaleError](err); ok && len(e.Bases) > 0 {
			stale = append(stale, e.Bases...)
			continue
		}

		for i, r := range results {
			jobs[i].advance(next, r)
		}
		return results, err
	}
}

func (j *job) advance(next model, r Result) {
	j.state = next
	maps.Copy(j.versions, r.Versions)
	maps.DeleteFunc(j.versions, func(name, _ string) bool { return next[name].id == "" || next[name].mode.IsDir() })
}

func (j *job) publish(next model, keep string) Result {
	j.site.t.Helper()
	results, err := commitAll(next, keep, j)
	must(j.site.t, err)
	return results[0]
}

// end closes a job that has succeeded, which must leave nothing behind.
func (j *job) end() {
	j.site.t.Helper()
	sets, _, err := j.loadKept(j.ctx, j.mayRemove)
	must(j.site.t, err, j.backend.discard(j.ctx, reopenedFile))
	for _, s := range sets {
		must(j.site.t, j.removeKept(j.ctx, s.item))
	}

	must(j.site.t, j.Close(j.ctx, false))
	j.site.expectNoArea()
}
