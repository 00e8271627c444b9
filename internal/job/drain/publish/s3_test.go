package publish

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"path"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/minio/minio-go/v7"

	"github.com/benchfs/benchfs/internal/base/s3client"
	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/job/store/access"
	"github.com/benchfs/benchfs/internal/job/store/s3"
	"github.com/benchfs/benchfs/test/support/s3server"
	"github.com/benchfs/benchfs/test/support/tier"
)

const actorHeader = "Test-Actor"

var actors sync.Map // by the value of actorHeader

func bindRequests(ctx context.Context, a *actor) context.Context {
	id := fmt.Sprintf("%p", a)
	actors.Store(id, a)
	return s3client.WithHeader(ctx, actorHeader, id)
}

// statusError makes the proxy refuse a request.
type statusError int

func (e statusError) Error() string { return http.StatusText(int(e)) }

// proxy passes requests to their actors, and adds those rules of Amazon that MinIO lacks.
type proxy struct {
	server *httputil.ReverseProxy
	client *minio.Client
}

func startS3(t *testing.T) {
	address, client := s3server.Start(t)
	target, err := url.Parse(address)
	must(t, err)

	p := &proxy{httputil.NewSingleHostReverseProxy(target), client}
	p.server.ErrorLog = log.New(io.Discard, "", 0)
	server := httptest.NewServer(p)
	t.Cleanup(server.Close)

	t.Setenv("AWS_ENDPOINT_URL", server.URL)
	t.Setenv("AWS_REGION", "us-east-1")
}

func (p *proxy) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	a, ok := actors.Load(r.Header.Get(actorHeader))
	if !ok || r.Method == http.MethodGet || r.Method == http.MethodHead {
		p.server.ServeHTTP(w, r)
		return
	}

	key := strings.TrimPrefix(r.URL.Path, "/"+s3server.Bucket+"/")
	op := operation{call: r.Method, to: r.Header.Get("If-Match") + r.Header.Get("If-None-Match")}
	_, op.path, _ = strings.Cut(key, "/")
	if r.URL.Query().Has("delete") {
		op = operation{call: http.MethodDelete, path: store.WorkDir + "/"}
	}

	response := httptest.NewRecorder()
	err := a.(*actor).run(op, func() error {
		err := p.check(r, key)
		if err == nil {
			p.server.ServeHTTP(response, r)
		}
		return err
	})
	if err != nil {
		status, _ := errors.AsType[statusError](err)
		w.WriteHeader(cmp.Or(int(status), http.StatusTeapot)) // which the client does not retry
		if status == http.StatusOK {
			_, _ = io.WriteString(w, "<Error><Code>InternalError</Code></Error>")
		}
		return
	}

	maps.Copy(w.Header(), response.Header())
	w.WriteHeader(response.Code)
	_, _ = w.Write(response.Body.Bytes())
}

func (p *proxy) check(r *http.Request, key string) error {
	stat := func(key string) minio.ObjectInfo {
		o, _ := p.client.StatObject(r.Context(), s3server.Bucket, key, minio.StatObjectOptions{})
		return o
	}

	if r.Header.Get("X-Amz-Copy-Source-Range") != "" {
		source, _ := url.PathUnescape(r.Header.Get("X-Amz-Copy-Source"))
		if o := stat(strings.TrimPrefix(source, s3server.Bucket+"/")); o.ETag != "" && o.Size <= 5<<20 {
			return statusError(http.StatusBadRequest)
		}
	}

	match := r.Header.Get("If-Match")
	if (match != "" || r.Header.Get("If-None-Match") != "") && stat(key).ETag != strings.Trim(match, `"`) {
		return statusError(http.StatusPreconditionFailed)
	}
	return nil
}

func (s *site) connect() {
	location, err := access.Locate(s.t.Context(), fmt.Sprintf("s3://%s/%d", s3server.Bucket, rand.Uint64()))
	must(s.t, err)
	opened, err := access.Open(location)
	must(s.t, err)

	s.location = location
	s.bucket = opened.(*s3.Bucket)
}

func (s *site) readObjects(m model) {
	ctx := s.t.Context()
	b := &bucket{store: s.bucket}
	objects, err := b.listBelow(ctx, "", 0)
	must(s.t, err)

	for _, o := range objects {
		if isInArea(o.Path) {
			continue
		}

		name := path.Clean(o.Path)
		stat := s.bucket.Stat
		if name != o.Path {
			stat = s.bucket.StatDir
		}
		e, err := stat(ctx, name)
		must(s.t, err)

		n := node{id: cmp.Or(e.LinkGroup, name), mode: e.Mode, mtime: e.Mtime}
		if o.Size > 0 {
			n.data, err = readFile(ctx, b, name)
			must(s.t, err)
		}
		m[name] = n

		for dir := path.Dir(name); m[dir].id == ""; dir = path.Dir(dir) {
			m[dir] = node{id: dir, mode: fs.ModeDir}
		}
	}
}

// addShadowed adds to got what a tree cannot show, where an object has the name of a directory of want. The owner can
// write one just after the job has looked, since no request can depend on another key. Both then exist, but MinIO
// omits the directory's contents from listings, so they are read by key. The object gets a name of its own.
func (s *site) addShadowed(got, want model) {
	ctx := s.t.Context()
	b := &bucket{store: s.bucket}
	add := func(as, name string, isDir bool) bool {
		stat := s.bucket.Stat
		if isDir {
			stat = s.bucket.StatDir
		}
		e, err := stat(ctx, name)
		must(s.t, ignoreMissing(err))
		if err != nil || e.Mode.IsDir() != isDir {
			return false
		}

		n := node{id: as, mode: e.Mode, mtime: e.Mtime}
		if !isDir {
			n.data, err = readFile(ctx, b, name)
			must(s.t, err)
		}
		got[as] = n
		return true
	}

	for dir, n := range want {
		if dir == "." || !n.mode.IsDir() || !add(dir+" (object)", dir, false) {
			continue
		}
		for name, below := range want {
			if strings.HasPrefix(name, dir+"/") {
				add(name, name, below.mode.IsDir())
			}
		}
	}
}

// abortUploads acts like a lifecycle rule, and returns the number of uploads.
func (s *site) abortUploads(names ...string) (count int) {
	ctx := s.t.Context()
	for _, name := range names {
		list, err := s.bucket.Client().ListMultipartUploads(ctx, s3server.Bucket, s.bucket.Key(name), "", "", "", 100)
		must(s.t, err)

		for _, u := range list.Uploads {
			must(s.t, s.bucket.Client().AbortMultipartUpload(ctx, s3server.Bucket, u.Key, u.UploadID))
			count++
		}
	}
	return count
}

func TestS3Campaign(t *testing.T) {
	tier.Require(t, tier.Long)
	startS3(t)

	seeds := readCount(t, "BENCHFS_TEST_PUBLISH_SEEDS", 0, 2)
	runCampaign(t, []kind{inS3}, seeds, readCount(t, "BENCHFS_TEST_PUBLISH_POINTS", 0, 20))
}

func TestS3(t *testing.T) {
	tier.Require(t, tier.E2E)
	startS3(t)

	t.Run("generated", func(t *testing.T) {
		random := rand.New(rand.NewPCG(tier.Seed(t), 0))
		states := generate(random.Uint64(), inS3, 4)
		crashRecovery(&trial{T: t, site: newSite(t, inS3), states: states, keep: "set", random: random, point: 8})
	})
	t.Run("large", testLargeObjects)
	t.Run("markers", testRefusedMarkers)
	t.Run("links after undo", testLinksAfterUndo)
	t.Run("limited", testLimitedServer)
	t.Run("late error", testLateErrorOfCopy)
	t.Run("late request", testLateRequest)
	t.Run("survivors", testSurvivorsOfLiveJob)
	t.Run("lock files", func(t *testing.T) { testLockFiles(t, inS3) })
	t.Run("copied area", func(t *testing.T) {
		s := newSite(t, inS3)
		must(t, s.write(".benchfs/tx.job.1.2/record", "x", false))
		_, err := s.openAs(&actor{}, Options{})
		expectError(t, err, errCopiedArea)
	})
	t.Run("nested", func(t *testing.T) { testNested(t, inS3) })
	t.Run("undo", func(t *testing.T) { testUndoConflicts(t, inS3) })
	t.Run("undo of directories", func(t *testing.T) { testUndoConflictDirectories(t, inS3) })
	t.Run("undo after kill", func(t *testing.T) {
		tier.Require(t, tier.Long)
		defer func(old int) { parallelism = old }(parallelism)
		parallelism = 1
		for point := 1; undoConflictsAfterKill(t, inS3, point); point++ {
		}
	})
	t.Run("late recovery", func(t *testing.T) { testLateRecovery(t, inS3) })
	t.Run("appends", func(t *testing.T) { testAppendsAreNotKept(t, inS3) })
	t.Run("room", func(t *testing.T) { testSurvivorsGiveWay(t, inS3) })
	t.Run("newer results", func(t *testing.T) { testNewerResults(t, inS3) })
	t.Run("merge", func(t *testing.T) { testMerge(t, inS3) })
	t.Run("array", func(t *testing.T) { testJobArray(t, inS3) })
}

// Two large objects swap their names and a third grows, and the uploads are aborted before the recovery.
func testLargeObjects(t *testing.T) {
	s := newSite(t, inS3)
	before := parseModel("a=1 b=2 c=3")
	for _, name := range []string{"a", "b", "c"} {
		n := before[name]
		n.data = bytes.Repeat(n.data, minAlignment+1)
		before[name] = n
	}

	grown := before["c"]
	grown.data = slices.Concat(grown.data, []byte("tail"))
	after := model{".": before["."], "a": before["b"], "b": before["a"], "c": grown}

	j := s.drain("first")
	j.publish(before, "")
	crashAfterRecord(j.actor, 1)
	_, _ = Commit(j.ctx, j.diff(after, nil))
	if n := s.abortUploads("a", "b", "c"); n != 2 {
		t.Errorf("%d uploads were open, want 2", n)
	}

	j = s.drain("second")
	s.expect(after)

	// A job that is killed before its record leaves no upload that costs money.
	j.restore(after)
	tx := j.diff(model{".": before["."], "c": before["c"]}, nil)
	crashed := false
	j.setHook(func(op operation) error {
		crashed = crashed || path.Base(op.path) == recordFile
		if crashed {
			return errCrashed
		}
		return nil
	})
	_, _ = Commit(j.ctx, tx)

	s.drain("third").end()
	if n := s.abortUploads("c"); n != 0 {
		t.Errorf("%d uploads are left", n)
	}
}

func testLateErrorOfCopy(t *testing.T) {
	s := newSite(t, inS3)
	j := s.drain("job")

	failed := false
	j.setHook(func(op operation) error {
		if op.path != "a" || failed {
			return nil
		}
		failed = true
		return statusError(http.StatusOK)
	})

	j.publish(parseModel("a=1"), "")
	s.expectFiles("a=1")
}

// A deletion arrives after another job has taken over and stored the same contents again, so its condition holds.
func testLateRequest(t *testing.T) {
	s := newSite(t, inS3)
	paused := s.drain("paused")
	paused.publish(parseModel("a=1 b=2"), "")

	var warnings []string
	paused.Dest.warn = func(line string) { warnings = append(warnings, line) }
	paused.setHook(func(op operation) error {
		if op.path == "a" {
			next := s.drain("next")
			next.restore(parseModel("b=3"))
			next.publish(parseModel("a=1 b=3"), "")
		}
		return nil
	})

	_, err := commitAll(parseModel("b=3"), "", paused)
	expectError(t, err, ErrSuperseded)
	s.expectFiles("b=3")
	if len(warnings) != 1 || !strings.HasSuffix(warnings[0], "check 'a'") {
		t.Errorf("the warnings are %q, want one that names only the deleted object", warnings)
	}
}

// A user runs a recovery during the last round, whose commit then discards the staged files.
func testSurvivorsOfLiveJob(t *testing.T) {
	s := newSite(t, inS3)
	j := s.drain("job")
	tx := j.diff(parseModel("a=1"), nil)
	must(t, j.Announce(j.ctx, tx.Files, tx.Dirs))

	a := &actor{}
	crashAfterRecord(a, 0)
	_, _ = Recover(s.bind(a), s.location)
	_, err := Commit(j.ctx, tx)
	must(t, err)

	saved := s.drain("next").Recovery().Saved
	s.expectFiles("a=1 " + strings.Join(saved, ",") + "/" + MissingList + "=")
}

// The server has no conditional requests, and the credentials cannot delete.
func testLimitedServer(t *testing.T) {
	s := newSite(t, inS3)
	a := &actor{hook: func(op operation) error {
		switch {
		case op.call == http.MethodDelete:
			return statusError(http.StatusForbidden)
		case op.to != "":
			return statusError(http.StatusNotImplemented)
		}
		return nil
	}}

	if _, err := s.openAs(a, Options{Exclusive: true}); !store.IsDenied(err) {
		t.Errorf("opening a drain returned %v", err)
	}

	state := model{}
	for _, text := range []string{"a=1 b=2", "a=3 b=2"} {
		j, err := s.openAs(a, Options{Job: "out"})
		must(t, err)
		j.restore(state)

		state = parseModel(text)
		j.publish(state, "")
		if _, err := commitAll(parseModel("a=4"), "", j); !store.IsDenied(err) || j.isPending() {
			t.Errorf("a commit with a removal returned %v", err)
		}

		must(t, j.Close(j.ctx, false))
		s.expectFiles(text)
	}

	left, err := (&bucket{store: s.bucket}).listBelow(t.Context(), store.WorkDir, 0)
	must(t, err)
	for _, e := range left {
		if e.Size > 0 && e.Path != store.WorkDirTag {
			t.Errorf("%s still has %d bytes", e.Path, e.Size)
		}
	}
}

func TestPartsRespectAmazonsLimits(t *testing.T) {
	defer func(old int64) { copyBytes = old }(copyBytes)
	copyBytes = 8 * minAlignment

	r := rand.New(rand.NewPCG(tier.Seed(t), 0))
	var b bucket

	sizes := []int64{minAlignment + 1, 5<<30 + 1, maxParts * minAlignment, maxParts*minAlignment + 1, 5 << 40}
	for _, size := range sizes {
		base := &entry{Path: "base", Size: size - 1}
		if b.planObject(base, nil, size) != nil {
			t.Errorf("%d bytes: growth without a patch was accepted", size)
		}

		var patches []extent
		alignment := b.patchAlignment(size)
		for off := int64(0); off < size; off += alignment {
			if off+alignment >= size || r.IntN(100) == 0 {
				patches = append(patches, extent{Off: off, Len: min(alignment, size-off)})
			}
		}

		var end int64
		parts := b.planObject(base, patches, size).Parts
		for i, part := range parts {
			if part.Len > parts[0].Len || part.Len < parts[0].Len && part.end() != size {
				t.Fatalf("%d bytes: part %d has %d bytes, and the first %d", size, i, part.Len, parts[0].Len)
			}
			if part.Off != end || part.Len > 5<<30 || part.Len < 5<<20 && part.end() != size || i >= 10_000 {
				t.Fatalf("%d bytes: part %d is %+v", size, i, part)
			}
			end = part.end()
		}
		if end != size {
			t.Errorf("%d bytes: the parts end at %d", size, end)
		}
	}
}

func TestAppendToHugeObjectTakesFewRequests(t *testing.T) {
	var b bucket
	for size := int64(1 << 30); size < 1300<<30; size += size / 50 {
		base := &entry{Path: "log", Size: size - 1}
		off := base.Size - base.Size%b.patchAlignment(size)
		patch := extent{Off: off, Len: size - off}

		copies := len(b.planObject(base, []extent{patch}, size).Parts)
		if requests := copies + int(patch.Len/store.RangeBytes); requests > 1500 {
			t.Fatalf("an append to %d bytes takes %d requests for its parts", size, requests)
		}
	}
}
