package store_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/internal/job/filetree"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
	"github.com/benchfs/benchfs/internal/job/store/dir"
	"github.com/benchfs/benchfs/internal/job/store/s3"
	"github.com/benchfs/benchfs/internal/model/filemode"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/test/support/s3server"
	"github.com/benchfs/benchfs/test/support/sandbox"
	"github.com/benchfs/benchfs/test/support/storage"
	"github.com/benchfs/benchfs/test/support/tier"
	"github.com/benchfs/benchfs/test/support/treetest"
)

func TestMain(m *testing.M) {
	sandbox.Enter()
	m.Run()
}

func TestTreeConforms(t *testing.T) {
	runConformance(t, storage.Kind{}, func(t *testing.T) string { return t.TempDir() })
}

func TestBucketConforms(t *testing.T) {
	tier.Require(t, tier.E2E)
	endpoint, _ := s3server.Start(t)
	t.Setenv("AWS_ENDPOINT_URL_S3", endpoint)

	runConformance(t, storage.Kind{}, func(t *testing.T) string {
		return store.S3Scheme + s3server.Bucket + "/" + t.Name()
	})
}

func TestStorageConforms(t *testing.T) {
	tier.Require(t, tier.Long)
	for _, kind := range storage.Select(t) {
		if kind.Refusal != "" {
			continue // see TestDestinations in test/e2e
		}
		t.Run(kind.Name, func(t *testing.T) {
			server := kind.Start(t)
			runConformance(t, kind, func(t *testing.T) string {
				if kind.IsS3 {
					t.Setenv("AWS_ENDPOINT_URL_S3", server.S3.EndpointURL().String())
					return store.S3Scheme + s3server.Bucket + "/" + t.Name()
				}
				dir, err := os.MkdirTemp(server.Clients[0], "")
				treetest.Must(t, err)
				return dir
			})
		})
	}
}

// Whether sshfs caches a size depends on what else it is doing, so one attempt would prove little.
func TestCheckAlwaysFindsStaleCache(t *testing.T) {
	tier.Require(t, tier.Long)
	server := storage.Find(t, "sshfs-cached").Start(t)
	s := openStore(t, server.Clients[0])
	for attempt := range 300 {
		if _, err := s.Check(t.Context(), "."); !errors.Is(err, store.ErrStaleCache) {
			t.Errorf("check %d = %v, want the stale cache", attempt, err)
		}
	}
}

// subject is a store with the limits that its check must report. They excuse it from nothing else.
type subject struct {
	store.Store
	limits       store.Limits
	losesMarkers bool
}

// roundMtime returns the time that the store must keep for t.
func (s subject) roundMtime(t posix.Time) posix.Time {
	if s.limits.Has(store.NoExactMtimes) {
		return t - t%1e9
	}
	return t
}

// runConformance tests the contract of a store. newLocation returns the path or URL of an empty one.
func runConformance(t *testing.T, kind storage.Kind, newLocation func(*testing.T) string) {
	for name, test := range map[string]func(*testing.T, subject){
		"attributes":   testAttributes,
		"listing":      testListing,
		"changed":      testChangedFile,
		"failed copy":  testFailedCopy,
		"resumed copy": testResumedCopy,
		"discarded":    testDiscardedCopy,
		"checks":       testChecksLeaveNothing,
	} {
		t.Run(name, func(t *testing.T) {
			test(t, subject{openStore(t, newLocation(t)), kind.Limits, kind.LosesMarkers})
		})
	}
}

// sendAsJSON returns what another host would receive.
func sendAsJSON[T any](t *testing.T, value T) (received T) {
	t.Helper()
	text, err := json.Marshal(value)
	treetest.Must(t, err, json.Unmarshal(text, &received))
	return received
}

func openStore(t *testing.T, external string) store.Store {
	t.Helper()
	location, err := access.Locate(t.Context(), external)
	treetest.Must(t, err)
	s, err := access.Open(sendAsJSON(t, location))
	treetest.Must(t, err)

	t.Cleanup(s.Close)
	return s
}

// createSource returns a tree with one file.
func createSource(t *testing.T, name string, data []byte) (*dir.Tree, store.Entry) {
	t.Helper()
	src := dir.NewTree(filetree.Local{}, t.TempDir(), store.Options{})
	treetest.Must(t, os.MkdirAll(src.Join(path.Dir(name)), 0o755), os.WriteFile(src.Join(name), data, 0o644))

	e, err := src.Stat(t.Context(), name)
	treetest.Must(t, err)
	return src, e
}

func copyFile(ctx context.Context, src store.Source, dst store.Store, e store.Entry) error {
	p := store.Piece{File: e, Span: store.Span{Len: e.Size}, Temp: store.RawString(dst.NewTemp(e))}
	_, err := dst.CopyFile(ctx, src, p)
	return err
}

// putFile stores a file, and returns its entry in s.
func putFile(t *testing.T, s store.Store, name, data string) store.Entry {
	t.Helper()
	src, e := createSource(t, name, []byte(data))
	treetest.Must(t, copyFile(t.Context(), src, s, e))

	e, err := s.Stat(t.Context(), name)
	treetest.Must(t, err)
	return e
}

func checkFile(t *testing.T, s subject, want store.Entry, data []byte) {
	t.Helper()
	got, statErr := s.Stat(t.Context(), want.Path)
	stored, readErr := store.ReadAll(t.Context(), s, want.Path)
	treetest.Must(t, statErr, readErr)

	if got.Mode != want.Mode || got.Mtime != s.roundMtime(want.Mtime) || !bytes.Equal(stored, data) {
		t.Errorf("found %+v with %.20q, want %+v with %.20q", got, stored, want, data)
	}
}

// checkListing also checks that no file has been left open after its removal.
func checkListing(t *testing.T, s subject, name string, want ...string) {
	t.Helper()

	// The kernel reports a close to a FUSE server only after the call has returned. If the removal of that file gets
	// there first, libfuse keeps it under another name, and versions with its bug 746 can then forget to remove that.
	// So those names say nothing about the store, and the descriptors are examined instead.
	var got []string
	treetest.Must(t, s.List(t.Context(), name, func(page []store.Entry) {
		for _, e := range page {
			if !strings.Contains(e.Path, ".fuse_hidden") {
				got = append(got, e.Path)
			}
		}
	}))
	if tree, ok := s.Store.(*dir.Tree); ok {
		top := filetree.RealPath(tree.Root().Name()) + "/"
		descriptors, err := os.ReadDir("/proc/self/fd")
		treetest.Must(t, err)
		for _, fd := range descriptors {
			target, _ := os.Readlink("/proc/self/fd/" + fd.Name()) // it may have been closed since
			if strings.HasPrefix(target, top) && strings.HasSuffix(target, " (deleted)") {
				t.Errorf("%s is still open", target)
			}
		}
	}

	slices.Sort(got)
	if !slices.Equal(got, want) {
		t.Errorf("%s holds %q, want %q", name, got, want)
	}
}

func testAttributes(t *testing.T, s subject) {
	for bit := range 12 {
		data := treetest.RandomBytes(bit * 1000)
		src, e := createSource(t, "a b+%é", data)
		e.Mode = filemode.FromPosix(0o400|1<<bit) &^ fs.ModeType
		e.Mtime = posix.Time(bit-1) * 123456789123456789
		if s.limits.Has(store.NoEarlyMtimes) {
			e.Mtime = max(e.Mtime, 1e9)
		}

		treetest.Must(t, copyFile(t.Context(), src, s, sendAsJSON(t, e)))
		checkFile(t, s, e, data)
	}

	// Publishing creates links by itself, and leaves their times alone on such storage. TestDestinations covers that.
	if s.limits.Has(store.NoSymlinkMtimes) {
		return
	}

	src, _ := createSource(t, "f", nil)
	treetest.Must(t, os.Symlink("/no/../\xff", src.Join("link")))
	link, err := src.Stat(t.Context(), "link")
	treetest.Must(t, err, copyFile(t.Context(), src, s, link))
	checkFile(t, s, link, []byte("/no/../\xff"))
}

func testListing(t *testing.T, s subject) {
	subdir := store.Entry{Path: "d", Mode: fs.ModeDir | fs.ModeSticky | 0o750, Mtime: 1234567890123456789}
	names := make([]string, filetree.PageEntries+1)
	for i := range names {
		names[i] = fmt.Sprintf("d/%03d", i)
	}

	// Directories are the one thing that the two kinds create differently.
	switch s := s.Store.(type) {
	case *dir.Tree:
		treetest.Must(t, s.MakeDir(t.Context(), subdir, nil))
		for _, name := range names {
			treetest.Must(t, s.Root().WriteFile(name, nil, 0o644))
		}
		treetest.Must(t, s.FinishDir(subdir))
	case *s3.Bucket:
		for _, name := range names {
			_, err := s.Put(t.Context(), store.Entry{Path: name}, nil)
			treetest.Must(t, err)
		}
		_, err := s.Put(t.Context(), subdir, nil)
		treetest.Must(t, err)
	}

	putFile(t, s, "d2", "neighbor")
	checkListing(t, s, ".", "d", "d2")
	checkListing(t, s, "d", names...)
	subdir.Mtime = s.roundMtime(subdir.Mtime)
	got, err := s.StatDir(t.Context(), "d")
	if err != nil || !s.losesMarkers && (got.Mode != subdir.Mode || got.Mtime != subdir.Mtime) {
		t.Errorf("StatDir = %+v, %v, want %+v", got, err, subdir)
	}

	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	if err := s.List(ctx, "d", func([]store.Entry) { cancel() }); !errors.Is(err, context.Canceled) {
		t.Errorf("canceled List = %v", err)
	}
}

func testChangedFile(t *testing.T, s subject) {
	old := putFile(t, s, "f", "first")
	var got string
	read := func(e store.Entry) error {
		return s.Read(t.Context(), &e, store.Span{Off: 1, Len: 3}, func(off int64, p []byte) error {
			got = fmt.Sprint(off, string(p))
			return nil
		})
	}
	if err := read(old); err != nil || got != "1irs" {
		t.Errorf("read %q, %v", got, err)
	}

	putFile(t, s, "f", "second")
	for _, err := range []error{read(old), s.CheckUnchanged(t.Context(), &old)} {
		if !errors.Is(err, store.ErrChanged) {
			t.Errorf("a replaced file yields %v", err)
		}
	}
	for _, name := range []string{"none", "f/below"} {
		if _, err := s.Stat(t.Context(), name); !store.IsMissing(err) {
			t.Errorf("Stat(%s) = %v", name, err)
		}
	}
}

// cancelingSource cancels a copy when it has read all its data.
type cancelingSource struct {
	store.Source
	cancel func()
}

func (c cancelingSource) Read(ctx context.Context, e *store.Entry, s store.Span, visit store.SegmentFunc) error {
	defer c.cancel()
	return c.Source.Read(ctx, e, s, visit)
}

func testFailedCopy(t *testing.T, s subject) {
	old := putFile(t, s, "f", "old")
	src, e := createSource(t, "f", []byte("new"))

	ctx, cancel := context.WithCancel(t.Context())
	if err := copyFile(ctx, cancelingSource{src, cancel}, s, e); !errors.Is(err, context.Canceled) {
		t.Errorf("canceled copy: %v", err)
	}
	treetest.WriteAt(t, src.Join("f"), "longer", 0)
	if err := copyFile(t.Context(), src, s, e); !errors.Is(err, store.ErrChanged) {
		t.Errorf("copy of a changed file: %v", err)
	}

	checkFile(t, s, old, []byte("old"))
	checkListing(t, s, ".", "f")
}

// The first attempt leaves one range right, one wrong and one missing.
func testResumedCopy(t *testing.T, s subject) {
	const partBytes = 5 << 20 // the least that S3 takes
	ctx := t.Context()
	spans := []store.Span{{Len: partBytes}, {Off: partBytes, Len: partBytes}, {Off: 2 * partBytes, Len: 1}}
	data := treetest.RandomBytes(2*partBytes + 1)
	src, e := createSource(t, "f", data)
	wrongSrc, wrong := createSource(t, "f", treetest.RandomBytes(2*partBytes))

	first, err := s.Begin(ctx, e, true, "")
	treetest.Must(t, err)
	_, rightErr := s.CopyRange(ctx, src, first.NewPiece(e, 0, spans[0]))
	_, wrongErr := s.CopyRange(ctx, wrongSrc, first.NewPiece(wrong, 1, spans[1]))
	treetest.Must(t, rightErr, wrongErr)
	first.Close()

	u, err := s.Begin(ctx, e, true, first.Temp)
	treetest.Must(t, err)
	defer u.Close()
	ranges := make([]store.Receipt, len(spans))
	for _, reuseOnly := range []bool{true, false} {
		for i, span := range slices.Backward(spans) {
			p := u.NewPiece(e, i, span)
			p.ReuseOnly = reuseOnly
			ranges[i], err = s.CopyRange(ctx, src, sendAsJSON(t, p))
			if err != nil || ranges[i].Skipped != (i == 0) {
				t.Fatalf("range %d, ReuseOnly %v: %+v, %v", i, reuseOnly, ranges[i], err)
			}
		}
	}

	if _, err := s.Stat(ctx, "f"); !store.IsMissing(err) {
		t.Errorf("before the commit, Stat = %v", err)
	}
	treetest.Must(t, s.Commit(ctx, e, u, ranges))
	checkFile(t, s, e, data)
	checkListing(t, s, ".", "f")
}

func testDiscardedCopy(t *testing.T, s subject) {
	src, e := createSource(t, "f", []byte("data"))
	u, err := s.Begin(t.Context(), e, false, "")
	treetest.Must(t, err)
	u.Close()
	s.Discard(e, u.Temp)

	if _, err := s.CopyRange(t.Context(), src, u.NewPiece(e, 0, store.Span{Len: e.Size})); !store.IsMissing(err) {
		t.Errorf("late CopyRange = %v", err)
	}
	checkListing(t, s, ".")
}

func testChecksLeaveNothing(t *testing.T, s subject) {
	if limits, err := s.Check(t.Context(), "."); err != nil || limits != s.limits {
		t.Errorf("Check = %q, %v, want %q", limits, err, s.limits)
	}

	proof, err := s.Identify(t.Context())
	treetest.Must(t, err, s.Probe(t.Context(), sendAsJSON(t, proof)))

	proof, remove, err := s.PlaceProof(".")
	treetest.Must(t, err, s.Probe(t.Context(), sendAsJSON(t, proof)))
	remove()
	checkListing(t, s, ".")
}
