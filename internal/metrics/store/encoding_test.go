package store

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/klauspost/compress/zstd"
)

func otlpJSON(ms int64) []byte {
	return fmt.Appendf(nil,
		`{"resourceMetrics":[{"scopeMetrics":[{"metrics":[
		{"name":"from.json","future":1,"sum":{"aggregationTemporality":2,
		"dataPoints":[{"timeUnixNano":"%d000000","asInt":"7","exemplars":[
		{"traceId":"5b8efff798038103d269b633813fc60c","spanId":"eee19b7ec3c1b174"}]}]}}]}]}]}`, ms)
}

func TestCompressedRequests(t *testing.T) {
	t.Parallel()
	for encoding, newWriter := range map[string]func(io.Writer) io.WriteCloser{
		"gzip": func(w io.Writer) io.WriteCloser { return gzip.NewWriter(w) },
		"zstd": func(w io.Writer) io.WriteCloser {
			z, _ := zstd.NewWriter(w)
			return z
		},
	} {
		s := open(t, Config{MaxRequestBytes: 1 << 16})
		compress := func(plain []byte) []byte {
			var b bytes.Buffer
			w := newWriter(&b)
			if _, err := w.Write(plain); err != nil || w.Close() != nil {
				t.Fatal(err)
			}
			return b.Bytes()
		}
		text := compress([]byte("from_text 5\n"))
		for _, tt := range []struct {
			path, kind string
			body       []byte
			code       int
			response   string
		}{
			{"import/prometheus", "text/plain", text, 204, ""},
			{"import/prometheus", "text/plain", text[:len(text)-2], 400, "decompress"},
			{"import/prometheus", "text/plain", compress(make([]byte, 1<<20)), 413, "max_request_bytes"},
			{
				"otlp/v1/metrics", "application/json; charset=utf-8",
				compress(otlpJSON(time.Now().UnixMilli())), 200, "{}",
			},
			{"otlp/v1/metrics", "application/json", compress([]byte("{")), 400, "decode"},
		} {
			if code, body := s.send(tt.path, tt.body, "Content-Type", tt.kind, "Content-Encoding",
				encoding); code != tt.code || !strings.Contains(body, tt.response) {
				t.Errorf("%s with %s: %d %s, want %d %s", tt.path, encoding, code, body, tt.code, tt.response)
			}
		}
		if got := s.value("from_text + from_json"); got != "12" {
			t.Errorf("%s: sum = %s, want 12", encoding, got)
		}
	}
}

func TestCompressedResponses(t *testing.T) {
	t.Parallel()
	s := open(t, Config{})
	const path = "query_range?query=1&start=0&end=1000&step=1"
	_, plain := s.send(path, nil, "Accept-Encoding", "identity")
	_, packed := s.send(path, nil, "Accept-Encoding", "gzip")
	r, err := gzip.NewReader(strings.NewReader(packed))
	if err != nil {
		t.Fatal(err)
	}
	if got, err := io.ReadAll(r); err != nil || string(got) != plain || !strings.Contains(plain, "success") {
		t.Errorf("decompressed response %.100s, %v; want %.100s", got, err, plain)
	}
}
