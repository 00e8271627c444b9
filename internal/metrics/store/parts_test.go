package store

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/base/vfs/memfs"
	"github.com/benchfs/benchfs/internal/base/wal"
	"github.com/benchfs/benchfs/internal/metrics/admission"
	"github.com/benchfs/benchfs/internal/stats/push"
)

// These tests build single parts, without a Store or a listener.

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func expect[T comparable](t *testing.T, what string, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("%s = %v, want %v", what, got, want)
	}
}

func newTestEnv(t *testing.T, cfg Config) *env {
	t.Helper()
	cfg.Dir = "/m"
	if cfg.Blocks == "" {
		cfg.Blocks = t.TempDir()
	}
	if cfg.FS == nil {
		cfg.FS = memfs.New()
	}
	e, err := newEnv(cfg)
	check(t, err)
	return e
}

// handlerTransport serves a client's requests in the calling goroutine.
type handlerTransport http.HandlerFunc

func (h handlerTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	h(w, r)
	return w.Result(), nil
}

func clientOf(h http.HandlerFunc) *http.Client { return &http.Client{Transport: handlerTransport(h)} }

func encodeSamples(t *testing.T, all ...prompb.TimeSeries) []byte {
	return encodeRequest(t, &prompb.WriteRequest{Timeseries: all})
}

func TestLifecycleDelaysReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		life := newLifecycle(zap.NewNop())
		read := func() int {
			w := httptest.NewRecorder()
			life.trackRequests(life.afterReplay(http.NotFoundHandler())).ServeHTTP(w, &http.Request{})
			return w.Code
		}
		expect(t, "read during a long replay", read(), 503)
		time.AfterFunc(replayWait/2, func() { life.finishOpen(nil) })
		expect(t, "read near the end of replay", read(), 404)
		life.start(func(context.Context) { panic("disk full") })
		synctest.Wait()
		expect(t, "read after a panic", read(), 503)
	})
}

func TestHistoryTracksGap(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var topology Topology
		e := newTestEnv(t, Config{Retention: time.Hour, Topology: func() Topology { return topology }})
		h, now := newHistory(e), time.Now().UnixMilli()
		check(t, h.load(math.MaxInt64))
		expect(t, "gap of a first store", h.gap(), span{})
		topology.Behind = now - 1000
		expect(t, "gap after downtime", h.gap(), closedSpan(now-1000, now))
		check(t, h.narrowGap(span{0, now - 900}, topology.Behind))
		topology.Behind, h = 0, newHistory(e)
		check(t, h.load(math.MaxInt64))
		expect(t, "gap after a partial copy and a restart", h.gap(), span{now - 1000, now - 900})
		time.Sleep(time.Hour)
		expect(t, "gap after retention", h.gap(), span{})
	})
}

func TestHistoryIgnoresClockJump(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start, jump := time.Now(), time.Duration(0)
		h := newHistory(newTestEnv(t, Config{Now: func() time.Time { return time.Now().Add(jump) }}))
		check(t, h.load(math.MaxInt64))
		jump = 10_000 * time.Hour
		time.Sleep(time.Minute)
		expect(t, "retention clock", h.trustedNow(), start.Add(time.Minute).UnixMilli())
	})
}

func TestDiskBudgetCountsLinksOnce(t *testing.T) {
	walBytes := int64(100)
	u := &diskBudget{env: newTestEnv(t, Config{MaxBytes: 1000}), walBytes: func() int64 { return walBytes }}
	u.cfg.MinFreeBytes, u.cfg.externalMinFree = 1, 1
	block, snapshots := filepath.Join(u.cfg.Blocks, "index"), filepath.Join(u.cfg.Blocks, snapshotsDir)
	check(t, errors.Join(os.WriteFile(block, make([]byte, 900), 0o600), os.Mkdir(snapshots, 0o700)))
	check(t, os.Link(block, filepath.Join(snapshots, "index")))
	check(t, errors.Join(u.checkSnapshotRoom(), u.checkRoom(admission.External)))
	expect(t, "bytes", u.bytes(), 1000)
	walBytes++
	expect(t, "external write refused", u.checkRoom(admission.External) != nil, true)
	check(t, errors.Join(u.checkRoom(admission.Node), os.Remove(block)))
	expect(t, "second snapshot refused", u.checkSnapshotRoom() != nil, true)
}

func TestBufferPoolSeparatesSenders(t *testing.T) {
	p := &bufferPool{env: newTestEnv(t, Config{MemoryBytes: 2400})} // 800 for one write, 300 for all
	large := getBuffer()
	check(t, p.reserve(large, 800))
	try := func(from admission.Sender, bytes int) int {
		b := &writeBuffer{sender: from}
		defer p.release(b)
		if err := p.reserve(b, bytes); err != nil {
			return writeStatus(err)
		}
		return 200
	}
	expect(t, "second external write", try(admission.External, 1), 503)
	expect(t, "node's write", try(admission.Node, 800), 200)
	p.release(large)
	expect(t, "oversized write", try(admission.External, 801), 413)
	expect(t, "write after release", try(admission.External, 800), 200)
}

func TestForwarderResumes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var down atomic.Bool
		received := make(chan string, 10)
		cfg := Config{FS: memfs.New(), Topology: func() Topology { return Topology{Replicas: []string{"http://b"}} }}
		cfg.Client = clientOf(func(w http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(r.Body)
			if down.Load() {
				w.WriteHeader(http.StatusServiceUnavailable)
			} else {
				received <- string(body)
			}
		})
		journal, err := wal.Open(wal.Config{FS: cfg.FS, Dir: "/m/journal"})
		check(t, err)
		defer journal.Close()
		write := func(scope push.Scope, body string) wal.Position {
			end, err := journal.Append(recordHeader{scope: scope}.encode(), []byte(body))
			check(t, err)
			return end
		}
		start := func() (*forwarder, func()) {
			f, err := openForwarder(newTestEnv(t, cfg), journal)
			check(t, err)
			ctx, cancel := context.WithCancel(t.Context())
			go f.run(ctx)
			return f, func() {
				cancel()
				<-f.stopped
			}
		}

		f, stop := start()
		write(push.ScopePrimary, "replicated by its sender")
		check(t, f.awaitReplica(write(push.ScopeDefault, "first")))
		down.Store(true)
		second := write(push.ScopeDefault, "second")
		expect[error](t, "write without a replica", f.awaitReplica(second), errUnreplicated)
		expect(t, "stalled", f.isStalled(time.Second), true)
		stop()

		down.Store(false)
		f, stop = start()
		defer stop()
		check(t, f.awaitReplica(second))
		expect(t, "delivered", <-received+" "+<-received, "first second")
	})
}

func TestIngesterReportsStorageErrors(t *testing.T) {
	e := newTestEnv(t, Config{})
	for want, result := range map[int]error{204: nil, 400: badRequestf("too old"), 503: io.ErrShortWrite} {
		in, samples := &ingester{env: e, buffers: &bufferPool{env: e}}, ""
		in.store = func(b *writeBuffer, _ []byte, _ bool) (writeStats, error) {
			samples = fmt.Sprint(b.request.Samples)
			return writeStats{}, result
		}
		w := httptest.NewRecorder()
		in.handleImport(w, httptest.NewRequest(http.MethodPost, "/?timestamp=7", strings.NewReader("a 1\nb 2 9\n")))
		expect(t, "status", w.Code, want)
		expect(t, "samples", samples, "[{7 0 1} {9 0 2}]")
		expect(t, "still reserved", in.buffers.memory[admission.External].Load()+in.buffered.Load(), 0)
	}
}

var noSamples = storage.QueryableFunc(func(int64, int64) (storage.Querier, error) { return storage.NoopQuerier(), nil })

func TestClusterWarnsOfSharedGaps(t *testing.T) {
	for peerGap, want := range map[string]int{"": 0, "200 300": 0, "199 300": 1} {
		cfg := Config{Topology: func() Topology { return Topology{Peers: []string{"http://b"}} }}
		cfg.Client = clientOf(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set(gapHeader, peerGap)
			fmt.Fprint(w, `{"data":["job"]}`)
		})
		c := &cluster{newTestEnv(t, cfg), noSamples, func() span { return span{100, 200} }, copiedNothing}
		q, err := c.queryable(false).Querier(0, 1000)
		check(t, err)
		names, warnings, err := q.LabelNames(t.Context(), nil)
		check(t, err)
		expect(t, "labels", fmt.Sprint(names), "[job]")
		expect(t, "warnings with the peer's gap "+peerGap, len(warnings), want)
	}
}

func copiedNothing() SyncStatus { return SyncStatus{} }

func TestQueryAPIStatuses(t *testing.T) {
	e := newTestEnv(t, Config{MaxResponseBytes: 200})
	front, c := newFrontend(e, nil), &cluster{e, noSamples, func() span { return span{} }, copiedNothing}
	a := &queryAPI{env: e, front: front, cluster: c, engine: newEngine(e, front.gate)}
	for params, want := range map[string]int{
		"end=2&step=1": 200, "end=99&step=1": 422, "end=-1&step=1": 400, "end=2&step=0": 400,
		"end=11001&step=1": 400, "end=2&step=1&limit=-1": 400, "end=2&step=1&timeout=0": 503,
	} {
		w := httptest.NewRecorder()
		front.jsonHandler(a.queryRange).ServeHTTP(w, httptest.NewRequest("GET", "/?query=1&start=0&"+params, nil))
		expect(t, params, w.Code, want)
	}
}

func TestWindowIsCopiedBetweenDatabases(t *testing.T) {
	now := time.UnixMilli(1e12)
	newIndex := func(samples ...prompb.TimeSeries) *windowIndex {
		e := newTestEnv(t, Config{Now: func() time.Time { return now }})
		d, err := openDatabase(e, newLifecycle(e.log), func() func() { return func() {} })
		check(t, err)
		t.Cleanup(func() { check(t, d.close()) })
		_, err = d.wal.Append(recordHeader{}.encode(), encodeSamples(t, samples...))
		check(t, errors.Join(err, d.replayWAL()))
		return &windowIndex{env: e, db: d}
	}
	a, b := series("a", now.UnixMilli(), 1), series("b", now.UnixMilli(), 2)
	from, to := newIndex(a, b), newIndex(a)
	starts, err := from.listWindows(t.Context())
	check(t, err)
	window, stream := from.windowAt(starts[0]), httptest.NewRecorder()
	digestOf := func(x *windowIndex) digest {
		d, err := x.computeDigest(t.Context(), window)
		check(t, err)
		return d
	}
	expect(t, "equal before the copy", digestOf(from) == digestOf(to), false)
	check(t, from.serveChunks(stream, httptest.NewRequest(http.MethodGet, fmt.Sprint("/?start=", window.From), nil)))
	check(t, to.importWindow(t.Context(), window, stream.Body, 0))
	expect(t, "digest after the copy", digestOf(to), digestOf(from))
	expect(t, "series copied", to.db.blocks()[0].Meta().Stats.NumSeries, 1)
}
