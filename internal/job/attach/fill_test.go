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
