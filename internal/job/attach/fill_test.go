package attach

import (
	"context"
	"errors"
	"iter"
	"maps"
	"path"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/time/rate"

	"github.com/benchfs/benchfs/internal/job/stage"
	"github.com/benchfs/benchfs/internal/volume/attached"
	"github.com/benchfs/benchfs/rpc/wire"
)

// fakeTree takes a second for each chunk.
type fakeTree struct {
	entries map[string]wire.SourceEntry
	reply   func(wire.Blob) (*wire.PrefetchReply, error)
	outages int                    // listings that will break off after their first entry
	onList  func(dir string) error // may be nil

	mu      sync.Mutex
	fetched []string
}

// newFakeTree takes words of the forms DIR/, LINK>TARGET and FILE.
func newFakeTree(words string, fileBytes int64) *fakeTree {
	t := &fakeTree{entries: map[string]wire.SourceEntry{}}
	t.reply = func(wire.Blob) (*wire.PrefetchReply, error) { return &wire.PrefetchReply{Requests: 200}, nil }
	for word := range strings.FieldsSeq(words) {
		name, target, isLink := strings.Cut(word, ">")
		e := wire.SourceEntry{Name: path.Base(name), Mode: syscall.S_IFREG, Size: fileBytes, Version: target}
		if isLink {
			e.Mode = syscall.S_IFLNK
		} else if strings.HasSuffix(name, "/") {
			e.Mode = syscall.S_IFDIR
		}
		t.entries[path.Clean(name)] = e
	}
	return t
}

func (t *fakeTree) Entries(_ context.Context, dir string) iter.Seq2[*wire.SourceEntry, error] {
	return func(yield func(*wire.SourceEntry, error) bool) {
		if t.onList != nil {
			if err := t.onList(dir); err != nil {
				yield(nil, err)
				return
			}
		}
		for _, name := range slices.Sorted(maps.Keys(t.entries)) {
			if path.Dir(name) == dir && !yield(new(t.entries[name]), nil) {
				return
			} else if t.outages > 0 {
				t.outages--
				yield(nil, attached.ErrUnavailable)
				return
			}
		}
	}
}

func (t *fakeTree) Find(_ context.Context, name string) (*wire.SourceEntry, error) {
	if e, ok := t.entries[name]; ok {
		return &e, nil
	}
	return nil, nil
}

func (t *fakeTree) Prefetch(_ context.Context, b wire.Blob, _ bool) (*wire.PrefetchReply, error) {
	time.Sleep(time.Second)
	t.mu.Lock()
	defer t.mu.Unlock()
	t.fetched = append(t.fetched, b.Path)
	return t.reply(b)
}

func TestFillFetchesEachSelectedFileOnce(t *testing.T) {
	const words = `top a/ a/1 a/2 a/b/ a/b/3 a/b/up>.. c/ c/4 latest>s
		s/ s/1>../a/1 s/again>1 s/dir>../c s/dangling>x s/loop>loop s/out>../../top s/abs>/top s/root>..`
	for _, tt := range []struct {
		paths, want string
		err         error
	}{
		{".", "a/1 a/2 a/b/3 c/4 top", nil},
		{"a/1 a/b a a/2", "a/1 a/2 a/b/3", nil},
		{"a/b", "a/b/3", nil},
		{"latest", "a/1 c/4", nil},
		{"latest/dir/4 top top", "c/4 top", nil},
		{"missing a", "", syscall.ENOENT},
		{"s/loop", "", syscall.ELOOP},
		{"s/out", "", errLeavesTree},
	} {
		synctest.Test(t, func(t *testing.T) {
			tree := newFakeTree(words, 10)
			f := &Fill{tree: tree, paths: strings.Fields(tt.paths), requests: 8}
			err := f.Run(t.Context())
			slices.Sort(tree.fetched)
			n := int64(len(tree.fetched))
			if !errors.Is(err, tt.err) || strings.Join(tree.fetched, " ") != tt.want ||
				f.Progress() != (Progress{err == nil, n, 10 * n, 10 * n}) {
				t.Errorf("%s: fetched %s, %#v, %v; want %s, %v",
					tt.paths, tree.fetched, f.Progress(), err, tt.want, tt.err)
			}
		})
	}
}

func TestFillAfterFaults(t *testing.T) {
	for name, tt := range map[string]struct {
		background  bool
		fault, want error // the fault hits the second request
		cached      int64
	}{
		"full":                     {false, ErrCacheFull, ErrCacheFull, 2},
		"changed":                  {false, syscall.ESTALE, syscall.ESTALE, 1},
		"changed, in background":   {true, syscall.ESTALE, syscall.ESTALE, 2},
		"an outage":                {false, attached.ErrUnavailable, attached.ErrUnavailable, 1},
		"an outage, in background": {true, attached.ErrUnavailable, nil, 3},
	} {
		synctest.Test(t, func(t *testing.T) {
			tree := newFakeTree("a b c", 1)
			if tt.background {
				tree.outages = 2
			}
			tree.reply = func(wire.Blob) (*wire.PrefetchReply, error) {
				if hit := len(tree.fetched) == 2; !hit || tt.fault == ErrCacheFull {
					return &wire.PrefetchReply{Full: hit}, nil
				}
				return nil, tt.fault
			}
			f := &Fill{tree: tree, paths: []string{"."}, background: tt.background}
			if err := f.Run(t.Context()); err != tt.want || f.Progress() != (Progress{true, 3, 3, tt.cached}) {
				t.Errorf("%s: %v, %v", name, f.Progress(), err)
			}
		})
	}
}

func TestFillPassesOverFailingPaths(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = (maxRefusals + 1) * wire.SourceChunkBytes
		tree := newFakeTree("bad dir/ dir/a good/ good/a", size)
		repair := time.Now().Add(2 * time.Hour)
		failIf := func(isBad bool) error {
			if isBad && time.Now().Before(repair) {
				return attached.ErrUnavailable
			}
			return nil
		}
		tree.onList = func(dir string) error { return failIf(dir == "dir") }
		tree.reply = func(b wire.Blob) (*wire.PrefetchReply, error) {
			return &wire.PrefetchReply{Requests: 64}, failIf(b.Path == "bad")
		}

		f := &Fill{tree: tree, paths: []string{"."}, requests: 64, background: true}
		time.AfterFunc(time.Minute, func() {
			if p := f.Progress(); p != (Progress{false, 2, 2 * size, size}) {
				t.Errorf("while a file and a directory fail: %#v", p)
			}
		})
		if err := f.Run(t.Context()); err != nil || f.Progress() != (Progress{true, 3, 3 * size, 3 * size}) {
			t.Errorf("after their repair: %#v, %v", f.Progress(), err)
		}
		if attempts := len(tree.fetched) / maxRefusals; attempts > 30 {
			t.Errorf("%d attempts at the file in two hours", attempts)
		}
	})
}

func TestFillTakesHalfOfTheCurrentLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &Fill{tree: newFakeTree("a", 1001*wire.SourceChunkBytes), paths: []string{"."}, requests: 2}
		start := time.Now()
		if err := f.Run(t.Context()); err != nil || time.Since(start) != 11*time.Second {
			t.Errorf("one chunk, and then 1,000 under a limit of 200, took %v: %v", time.Since(start), err)
		}
	})
}

// sharedSource has a latency, and a bandwidth that its requests share.
type sharedSource struct {
	*fakeTree
	latency time.Duration
	limit   *rate.Limiter
}

func (s sharedSource) download(ctx context.Context, bytes int64) {
	time.Sleep(s.latency)
	for ; bytes > 0; bytes -= 1 << 20 {
		_ = s.limit.WaitN(ctx, int(min(bytes, 1<<20))) // fails only once the test has ended
	}
}

func (s sharedSource) Prefetch(ctx context.Context, b wire.Blob, _ bool) (*wire.PrefetchReply, error) {
	s.download(ctx, b.Len)
	return &wire.PrefetchReply{Requests: 64}, nil
}

// timeReaders returns how long eight readers take for eight chunks each.
func (s sharedSource) timeReaders(ctx context.Context) time.Duration {
	start := time.Now()
	var readers sync.WaitGroup
	for range 8 {
		readers.Go(func() {
			for range 8 {
				s.download(ctx, wire.SourceChunkBytes)
			}
		})
	}
	readers.Wait()
	return time.Since(start)
}

func TestFillSharesTheSource(t *testing.T) {
	for _, tt := range []struct {
		mibPerSecond, chunks float64
		latency              time.Duration
	}{
		{2, 1000, time.Millisecond},
		{16, 1000, 100 * time.Millisecond},
		{16, 2000, 2 * time.Second},
		{50, 1000, 10 * time.Millisecond},
		{1000, 8000, 2 * time.Second}, // needs all of the fill's 32 requests
	} {
		synctest.Test(t, func(t *testing.T) {
			bandwidth := tt.mibPerSecond * (1 << 20)
			tree := newFakeTree("a", int64(tt.chunks)*wire.SourceChunkBytes)
			s := sharedSource{tree, tt.latency, rate.NewLimiter(rate.Limit(bandwidth), 1<<20)}
			alone := s.timeReaders(t.Context())

			var job sync.WaitGroup
			defer job.Wait()
			job.Go(func() {
				time.Sleep(20 * time.Second) // the fill has the source to itself at first
				if took := s.timeReaders(t.Context()); took > alone*3/2 {
					t.Errorf("%v: readers take %v beside the fill, and %v alone", tt, took, alone)
				}
			})

			f := &Fill{tree: s, paths: []string{"."}, requests: 64, background: true}
			start := time.Now().Add(fillDelay)
			err := f.Run(t.Context())
			ideal := tt.chunks * max(wire.SourceChunkBytes/bandwidth, tt.latency.Seconds()/32)
			if speed := ideal / time.Since(start).Seconds(); err != nil || speed < 0.9 {
				t.Errorf("%v: the fill has %.2f of its ideal speed: %v", tt, speed, err)
			}
		})
	}
}

func TestMissingPatternGetsAHint(t *testing.T) {
	for name, want := range map[string]bool{"*.tar": true, "a[2]": true, "a[1]": false, "missing": false} {
		synctest.Test(t, func(t *testing.T) {
			_, parseErr := ParseSelection([]string{"/" + name}, []stage.Spec{{Path: "/a[1]"}}, 0)
			f := &Fill{tree: newFakeTree("a[1]", 1), paths: []string{name}}
			for _, err := range []error{parseErr, f.Run(t.Context())} {
				if got := err != nil && strings.Contains(err.Error(), "patterns"); got != want {
					t.Errorf("%s: %v", name, err)
				}
			}
		})
	}
}

func TestUnreadSourceHasNoHitRate(t *testing.T) {
	for s, want := range map[Stats]bool{{Fetched: 1}: false, {Missed: 1}: true} {
		if strings.Contains(s.String(), "hit rate") != want {
			t.Errorf("%#v is shown as %q", s, s)
		}
	}
}

func TestParseSelection(t *testing.T) {
	specs := []stage.Spec{{Path: "/sets/a"}, {Path: "/b"}}
	for args, want := range map[string]string{
		"": ".", "all": ".", "none": "", "/sets": ".", "/b": "", "/sets/a/y/ /b/z /sets/a/x": "y x",
		"none /b": "error", "/sets/ab": "error", "nothing": "error", "/b/../c": "error",
	} {
		s, err := ParseSelection(strings.Fields(args), specs, 0)
		got := strings.Join(s.ListPaths("/sets/a"), " ")
		if err != nil {
			got = "error"
		}
		if got != want {
			t.Errorf("%q selects %q, want %q", args, got, want)
		}
	}
}
