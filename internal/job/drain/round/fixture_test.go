package round

import (
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/attach"
	"github.com/benchfs/benchfs/internal/job/attach/pace"
	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/localcluster"
	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume"
	"github.com/benchfs/benchfs/test/campaigns/simulate"
	"github.com/benchfs/benchfs/test/support/sandbox"
)

func TestMain(m *testing.M) {
	sandbox.Enter()
	m.Run()
}

const chunkBytes = 16 << 10

// fixture is a simulated cluster with one replica, and a real directory for destinations. Its methods take absolute
// paths for BenchFS, and relative ones for that directory.
type fixture struct {
	*simulate.Cluster
	t        *testing.T
	job      *client.FS           // of the programs
	own      *client.FS           // of the engines
	metrics  *prometheus.Registry // of own
	dir      string
	engine   *Engine // the latest
	engines  []*Engine
	warnings []string

	fetchers map[string]func()    // stops the one of each source
	contents map[posix.Ino][]byte // of released files
}

func withFixture(t *testing.T, nodes int, test func(*fixture)) {
	synctest.Test(t, func(t *testing.T) { runFixture(t, nodes, test) })
}

// runFixture runs in real time unless it is in a bubble.
func runFixture(t *testing.T, nodes int, test func(*fixture)) {
	f := &fixture{Cluster: simulate.Up(t, nodes, 1, chunkBytes), t: t, dir: filetree.RealPath(t.TempDir())}
	defer f.Down()
	if nodes > 1 {
		time.Sleep(15 * time.Second) // until all nodes vote
	}

	f.job = f.ClientOn("job")
	defer f.job.Close()

	// A job waits likewise. The leader answers before the first node has joined, but has no features until then.
	f.must(localcluster.WaitUp(t.Context(), f.job, 1, false))

	f.metrics = prometheus.NewRegistry()
	config := client.Config{Servers: f.Addrs(), Transport: f.Net.Node("engine"), Registerer: f.metrics}
	own, err := client.Dial(t.Context(), config)
	f.must(err)
	f.own = own
	defer f.own.Close()
	defer func() {
		for _, e := range f.engines {
			_ = e.Close(t.Context()) // most have been superseded
		}
		for _, stop := range f.fetchers {
			stop()
		}
	}()
	f.fetchers = map[string]func(){}
	f.contents = map[posix.Ino][]byte{}
	test(f)
}

// serve makes the released files of a drain readable.
func (f *fixture) serve(o *output) {
	if f.fetchers[o.source] != nil {
		return
	}
	a, err := attach.PlanDestination(f.t.Context(), o.location, "")
	f.must(err)
	fetcher, err := a.NewFetcher(f.job, pace.NewGate(8), func(string) {})
	f.must(err)

	ctx, cancel := context.WithCancel(f.t.Context())
	var running sync.WaitGroup
	running.Go(func() { fetcher.Run(ctx) })
	f.fetchers[o.source] = func() {
		cancel()
		running.Wait()
	}
}

func (f *fixture) must(errs ...error) {
	f.t.Helper()
	if err := errors.Join(errs...); err != nil {
		f.t.Fatal(err)
	}
}

func (f *fixture) countRequests() (n float64) {
	families, err := f.metrics.Gather()
	f.must(err)
	for _, family := range families {
		for _, series := range family.GetMetric() {
			if family.GetName() == "benchfs_rpc_client_requests_total" {
				n += series.GetCounter().GetValue()
			}
		}
	}
	return n
}

func (f *fixture) local(name string) string { return filetree.Join(f.dir, name) }

func (f *fixture) locate(name string) (filetree.FS, string) {
	if path.IsAbs(name) {
		return filetree.NewRemote(f.t.Context(), f.job), name
	}
	return filetree.Local{}, f.local(name)
}

// do makes changes: NAME=CONTENTS, NAME>TARGET for a symlink, NAME/ for a directory, and -NAME for a removal.
func (f *fixture) do(changes string) {
	f.t.Helper()
	for change := range strings.FieldsSeq(changes) {
		if name, ok := strings.CutPrefix(change, "-"); ok {
			fsys, name := f.locate(name)
			f.must(fsys.Remove(name))
			continue
		}

		fsys, dir := f.locate(path.Dir(change[:strings.IndexAny(change+"=", "=>")]))
		f.must(fsys.MkdirAll(dir, 0o755))
		if name, target, ok := strings.Cut(change, ">"); ok {
			f.must(fsys.Symlink(target, path.Join(dir, path.Base(name))))
		} else if name, data, ok := strings.Cut(change, "="); ok {
			f.must(f.write(name, os.O_TRUNC, 0, []byte(data)))
		}
	}
}

// write uses the virtual clock for local files too, since the kernel's may not tick between two writes.
func (f *fixture) write(name string, flag int, off int64, data []byte) error {
	time.Sleep(time.Millisecond)
	fsys, name := f.locate(name)
	file, err := fsys.OpenFile(name, os.O_WRONLY|os.O_CREATE|flag, 0o644)
	if err != nil {
		return err
	}
	_, err = file.WriteAt(data, off)
	return errors.Join(err, file.Close(), fsys.Chtimes(name, time.Now(), time.Now()))
}

func newData(size int) []byte {
	data := make([]byte, size)
	for i := range data {
		data[i] = byte(rand.Uint32())
	}
	return data
}

// walk visits what a directory shows, with the contents of files and the targets of symlinks.
func (f *fixture) walk(dir string, visit func(name string, a posix.Attr, data string)) {
	f.t.Helper()
	fsys, top := f.locate(dir)
	f.must(filetree.Walk(fsys, top, func(full string, info fs.FileInfo, err error) error {
		name := path.Join(".", strings.TrimPrefix(full, top))
		if err != nil || !path.IsAbs(dir) && filetree.Contains(store.WorkDir, name) {
			return err
		} else if !path.IsAbs(dir) {
			name = store.Unescape(name)
		}

		data, _ := fsys.Readlink(full)
		if info.Mode().IsRegular() {
			file, err := fsys.Open(full)
			f.must(err)
			contents, err := io.ReadAll(file)
			f.must(err, file.Close())
			data = string(contents)
		}
		visit(name, filetree.Attr(info), data)
		return nil
	}))
}

// describe returns all that a drain preserves.
func (f *fixture) describe(dir string) string {
	f.t.Helper()
	var lines []string
	firstNames := map[posix.Ino]string{}
	f.walk(dir, func(name string, a posix.Attr, data string) {
		if firstNames[a.Ino] == "" {
			firstNames[a.Ino] = name
		}
		lines = append(lines, fmt.Sprintf("%q %o %d %d %x %q",
			name, a.Mode, a.Mtime, len(data), crc32.ChecksumIEEE([]byte(data)), firstNames[a.Ino]))
	})
	return strings.Join(lines, "\n")
}

func (f *fixture) checkState(dir, want string) {
	f.t.Helper()
	if spec := f.parse("+" + dir + ":/check")[0]; spec.IsS3() && !path.IsAbs(dir) {
		// Its stubs must not outlive this call, since the engine does not know them.
		defer func() { f.must(f.job.RemoveAll(spec.Path)) }()
		location, err := access.Locate(f.t.Context(), spec.External)
		f.must(err)
		_, err = stage.Restore(f.t.Context(), f.job, spec, location, stage.RestoreOptions{})
		f.must(err)
		dir = spec.Path
	}
	if got := f.describe(dir); got != want {
		f.t.Fatalf("%s has\n%s\nwant\n%s\nwarnings: %q", dir, got, want, f.warnings)
	}
}

var generatedName = regexp.MustCompile(`\.?benchfs-(conflict|partial)-[^/]*`)

// checkFiles compares files and symlinks, in the syntax of do. Generated names become ~conflict and ~partial.
func (f *fixture) checkFiles(dir, want string) {
	f.t.Helper()
	var files []string
	f.walk(dir, func(name string, a posix.Attr, data string) {
		name = generatedName.ReplaceAllString(name, "~$1")
		if a.Mode.IsSymlink() {
			files = append(files, name+">"+data)
		} else if !a.Mode.IsDir() && !strings.HasSuffix(name, "missing.txt") {
			files = append(files, name+"="+data)
		}
	})
	slices.Sort(files)
	if got := strings.Join(files, " "); got != want {
		f.t.Fatalf("%s has %q, want %q", dir, got, want)
	}
}

// parse takes locations of the form EXTERNAL:/DIR. A plus sign in front makes a drain.
func (f *fixture) parse(locations string) (specs []stage.Spec) {
	for location := range strings.FieldsSeq(locations) {
		location, isDrain := strings.CutPrefix(location, "+")
		external, dir, _ := strings.Cut(location, ":")
		specs = append(specs, stage.Spec{
			Out: true, Drain: isDrain, Path: dir, External: f.local(external),
			Job: &stage.JobPaths{Mounts: []string{"/mnt"}},
		})
	}
	return specs
}

func (f *fixture) open(locations string, o Options) error {
	o.Warn = func(text string) { f.warnings = append(f.warnings, text) }
	e, err := Open(f.t.Context(), f.own, f.parse(locations), o)
	if err == nil {
		f.engine = e
		f.engines = append(f.engines, e)
		for _, o := range e.drains {
			f.serve(o)
		}
	}
	return err
}

// start begins a job.
func (f *fixture) start(job, locations string) {
	f.t.Helper()
	f.must(f.open(locations, Options{Job: job}))
	for i, o := range f.engine.outputs {
		if o.spec.Drain {
			_, err := f.engine.Restore(f.t.Context(), i, nil)
			f.must(err)
		}
	}
	f.must(f.engine.Prime(f.t.Context()))
}

// fetchAll makes restored files resident, so that the job still has them if the destination loses its copies.
func (f *fixture) fetchAll(dir string) {
	f.t.Helper()
	f.walk(dir, func(_ string, a posix.Attr, _ string) {
		if a.Released {
			f.must(volume.Unwrap(f.job).Fetch(f.t.Context(), new(posix.Cred), a.Ino))
		}
	})
}

// succeed replaces the engine without closing it.
func (f *fixture) succeed(locations string) {
	f.t.Helper()
	f.must(f.open(locations, Options{Job: f.engine.options.Job, Successor: true}))
}

func (f *fixture) close() {
	f.t.Helper()
	f.engines = f.engines[:len(f.engines)-1]
	f.must(f.engine.Close(f.t.Context()))
}

func (f *fixture) takeSnapshot() *Round {
	f.t.Helper()
	r, err := f.engine.TakeSnapshot(f.t.Context())
	f.must(err)
	return r
}

func (f *fixture) runRound() error {
	f.t.Helper()
	r := f.takeSnapshot()
	defer r.Close(f.t.Context())
	return r.Commit(f.t.Context())
}

func (f *fixture) finish() Result {
	return f.engine.Finish(f.t.Context(), FinishOptions{Finalized: true})
}

func (f *fixture) stageIn(location string) {
	f.t.Helper()
	spec := f.parse(location)[0]
	spec.Out = false
	_, err := stage.Run(f.t.Context(), f.own, spec, nil, nil)
	f.must(err)
}

func (f *fixture) stageOut(locations string, o FinishOptions) Result {
	f.t.Helper()
	f.must(f.open(locations, Options{}))
	defer f.close()
	return f.engine.Finish(f.t.Context(), o)
}
