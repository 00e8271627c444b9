package store

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/prometheus/prometheus/prompb"

	"github.com/benchfs/benchfs/internal/base/vfs"
)

func TestDeleteAndSnapshot(t *testing.T) {
	s := open(t, Config{Admin: true})
	now := time.Now().UnixMilli()
	s.write1(&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{series("a", now, 1), series("b", now, 2)}})
	s.write1(&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{series("a", now-5000, 10)}})

	var copied struct{ Data struct{ Name string } }
	if response := s.call(http.MethodPost, "admin/tsdb/snapshot", ""); json.Unmarshal([]byte(response),
		&copied) != nil || copied.Data.Name == "" {
		t.Fatalf("snapshot: %s", response)
	}
	if response := s.call(http.MethodPost, "admin/tsdb/delete_series",
		"match[]=a"); response != `{"status":"success","data":null}` {
		t.Errorf("delete: %s", response)
	}
	if response := s.call(http.MethodPost, "admin/tsdb/clean_tombstones",
		""); response != `{"status":"success","data":null}` {
		t.Errorf("clean: %s", response)
	}
	if got := s.value("count({job='test'})"); got != "1" {
		t.Errorf("%s series left, want 1", got)
	}
	old := open(t, Config{Dir: filepath.Join(s.cfg.Dir, "snapshots", copied.Data.Name)})
	if got := old.value("sum_over_time(a[1h]) + on(job) b"); got != "13" {
		t.Errorf("sum of samples in the snapshot = %s, want 13", got)
	}
	if response := old.call(http.MethodPost, "admin/tsdb/delete_series", "match[]=a"); !strings.Contains(response,
		`"errorType":"unavailable"`) {
		t.Errorf("delete with the admin API disabled: %s", response)
	}
}

// The blocks share the matchers of a deletion. Wrong results are rare, so this test is mainly for the race detector.
func TestDeleteWithNegativeMatcherFromManyBlocks(t *testing.T) {
	const blocks = 8
	s := open(t, Config{Admin: true, maintenanceInterval: never})
	start := time.Now().Add(-time.Minute).UnixMilli()
	for i := range int64(blocks) {
		at := start + 1000*i
		s.write1(&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{series("a", at, 1), series("b", at, 1)}})
		if err := s.db.flushHead(t.Context()); err != nil {
			t.Fatal(err)
		}
	}
	if got := len(s.db.blocks()); got < 2 {
		t.Fatalf("%d blocks, want several", got)
	}

	response := s.call(http.MethodPost, "admin/tsdb/delete_series", `match[]=a{job!="x",zone!="y"}`)
	if response != `{"status":"success","data":null}` {
		t.Fatalf("delete: %s", response)
	}
	if got := s.value("sum(count_over_time(a[1h])) or vector(0)"); got != "0" {
		t.Errorf("%s samples of the deleted series are left", got)
	}
	if got := s.value("count_over_time(b[1h])"); got != fmt.Sprint(blocks) {
		t.Errorf("%s samples of the other series are left, want %d", got, blocks)
	}
}

// unreadableFS fails read-only opens with EIO while broken is set.
type unreadableFS struct {
	vfs.FS
	broken atomic.Bool
}

func (u *unreadableFS) OpenFile(name string, flag int, perm fs.FileMode) (vfs.File, error) {
	if flag == os.O_RDONLY && u.broken.Load() {
		return nil, syscall.EIO
	}
	return u.FS.OpenFile(name, flag, perm)
}

// An unreadable WAL may hold unreplicated writes, which would later resurrect deleted samples on a
// peer.
func TestDeleteRequiresReadableWAL(t *testing.T) {
	disk := &unreadableFS{FS: vfs.OS}
	s := open(t, Config{Admin: true, FS: disk, replicaTimeout: time.Millisecond, Topology: func() Topology {
		return Topology{Replicas: []string{"http://127.0.0.1:1/api/v1/write"}}
	}})
	if err := s.Ready(t.Context()); err != nil {
		t.Fatal(err)
	}
	s.write1(&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{series("a", time.Now().UnixMilli(), 1)}})
	disk.broken.Store(true)
	ctx, cancel := context.WithCancel(t.Context())
	cancel() // check once without waiting
	r := httptest.NewRequestWithContext(ctx, http.MethodPost, "/?match[]=a", nil)
	if err := r.ParseForm(); err != nil {
		t.Fatal(err)
	}
	if _, err := (&adminAPI{s.env, s.front, s.cluster, s.db}).deleteSeries(r); err == nil ||
		!strings.Contains(err.Error(), "replication") {
		t.Errorf("delete = %v, want a pending replication error", err)
	}
	disk.broken.Store(false)
	if got := s.value("a"); got != "1" {
		t.Errorf("a = %s, want 1", got)
	}
}

func TestFederate(t *testing.T) {
	s := open(t, Config{})
	now := time.Now().UnixMilli()
	s.write1(&prompb.WriteRequest{
		Timeseries: []prompb.TimeSeries{
			series("a", now-1, 1), series("a", now, 2), series("b", now, 3), series("c", now, 4),
		},
	})
	resp, err := http.Get(s.url + "/federate?match[]=a&match[]=b")
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	got, _ := io.ReadAll(resp.Body)
	if want := fmt.Sprintf("# TYPE a untyped\na{job=\"test\",instance=\"\"} 2 %d\n# TYPE b untyped\n"+
		"b{job=\"test\",instance=\"\"} 3 %[1]d\n", now); string(got) != want {
		t.Errorf("got %s, want %s", got, want)
	}
}

// TestBackfill imports one day of year-old samples in OpenMetrics format.
func TestBackfill(t *testing.T) {
	s := open(t, Config{Retention: 1000 * 24 * time.Hour})
	s.write1(&prompb.WriteRequest{Timeseries: []prompb.TimeSeries{series("a", time.Now().UnixMilli(), 1)}})
	begin := time.Now().Add(-365 * 24 * time.Hour).Unix()
	text := "# TYPE old gauge\n"
	for i := range int64(24 * 60) {
		text += fmt.Sprintf("old{job=\"x\"} %d %d\n", i, begin+i*60)
	}
	if code, body := s.post("/api/v1/import/prometheus?old=true", "application/openmetrics-text",
		[]byte(text+"# EOF\n")); code != 204 {
		t.Fatalf("%d %s", code, body)
	}
	query := fmt.Sprintf("sum_over_time(old[1d] @ %d)", begin+24*3600)
	if got, want := s.value(query), fmt.Sprint(24*60*(24*60-1)/2); got != want {
		t.Errorf("%s = %s, want %s", query, got, want)
	}
	code, body := s.post("/api/v1/import/prometheus?old=true", "application/openmetrics-text",
		[]byte("old 1 1000000000\n# EOF\n"))
	if code != 400 || !strings.Contains(body, "2001-09-09") { // retention would delete it immediately
		t.Errorf("sample older than the retention period: %d %s", code, body)
	}
}

// TestSizeRetention imports more than MaxBytes and expects the oldest blocks to be deleted.
func TestSizeRetention(t *testing.T) {
	const limit = 4000
	s := open(t, Config{MaxBytes: limit})
	text, begin := "", time.Now().Add(-48*time.Hour).Unix()
	for i := range int64(24 * 60) {
		text += fmt.Sprintf("old %d %d\n", i, begin+i*60)
	}
	if code, body := s.post("/api/v1/import/prometheus?old=true", "application/openmetrics-text",
		[]byte(text+"# EOF\n")); code != 204 {
		t.Fatalf("%d %s", code, body)
	}
	size := int64(0)
	for end := time.Now().Add(time.Minute); size == 0 && time.Now().Before(end); time.Sleep(time.Millisecond) {
		for _, b := range s.db.tsdb.Blocks() {
			size += b.Size()
		}
	}
	if size == 0 || size > limit {
		t.Errorf("retained %d bytes, want 1 to %d", size, limit)
	}
	if got := s.value(fmt.Sprintf("old @ %d", begin+24*3600)); got != "1439" {
		t.Errorf("the newest sample is %s, want 1439", got)
	}
}
