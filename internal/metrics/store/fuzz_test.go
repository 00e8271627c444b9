package store

import (
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/tsdb/chunks"
)

// FuzzBodies feeds the same bytes to the text, OpenMetrics, remote read request and remote read
// response decoders. The store must stay healthy.
func FuzzBodies(f *testing.F) {
	f.Add([]byte("a{b=\"c\"} 1\n"))
	f.Add([]byte("# TYPE m counter\nm_total 1 # {trace=\"1\"} 1\nm_created 5\n# TYPE h histogram\n" +
		"h_bucket{le=\"+Inf\"} 1\n# EOF\n"))
	f.Add([]byte("\x0a\x0c\x10\x01\x1a\x08\x08\x02\x12\x01a\x1a\x01b\x10\x01"))
	s, err := Open(Config{Dir: f.TempDir(), Durability: Write})
	if err != nil {
		f.Fatal(err)
	}
	defer s.Close()
	h := s.Handler()
	f.Fuzz(func(t *testing.T, body []byte) {
		post := func(path, contentType string, body []byte) {
			r, w := httptest.NewRequest(http.MethodPost, "/api/v1/"+path, bytes.NewReader(body)), httptest.NewRecorder()
			r.Header.Set("Content-Type", contentType)
			h.ServeHTTP(w, r)
			if w.Code >= 500 || s.Err() != nil {
				t.Errorf("%s as %s: %d %s; store error: %v", path, contentType, w.Code, w.Body, s.Err())
			}
		}
		post("import/prometheus", "text/plain", body)
		post("import/prometheus", "application/openmetrics-text", body)
		post("read", "application/x-protobuf", snappy.Encode(nil, body))
		frame := binary.BigEndian.AppendUint32(binary.AppendUvarint(nil, uint64(len(body))),
			crc32.Checksum(body, castagnoli))
		// it must not panic
		_ = scanFrames(bytes.NewReader(append(frame, body...)), func(labels.Labels, []chunks.Meta) error { return nil })
	})
}
