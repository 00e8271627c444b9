package store

import (
	"bytes"
	"compress/gzip"
	"errors"
	"io"
	"mime"
	"net/http"
	"strings"

	"github.com/golang/snappy"
	collectorpb "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	"google.golang.org/protobuf/proto"

	"github.com/benchfs/benchfs/internal/telemetry/otlp"
)

// handleOTLP ingests OTLP/HTTP metrics in protobuf encoding.
func (s *Store) handleOTLP(w http.ResponseWriter, r *http.Request) {
	media, _, err := mime.ParseMediaType(r.Header.Get("Content-Type"))
	if enc := r.Header.Get("Content-Encoding"); err != nil || media != "application/x-protobuf" || enc != "" && enc != "gzip" {
		respondToWrite(w, r, statusErrorf(http.StatusUnsupportedMediaType, "unsupported content: send application/x-protobuf, optionally with gzip"))
		return
	}
	b := writeBuffers.Get().(*writeBuffer)
	defer s.releaseBuffer(b)
	err = s.readBody(b, w, r, s.cfg.MaxRequestBytes)
	if err == nil && r.Header.Get("Content-Encoding") == "gzip" {
		err = b.gunzip(s.cfg.MaxRequestBytes)
	}
	if err != nil {
		respondToWrite(w, r, err)
		return
	}
	count, err := s.ingestOTLP(b)
	if statusErr := (*statusError)(nil); err != nil && (!errors.As(err, &statusErr) || statusErr.code != http.StatusBadRequest || count.samples+count.histograms == 0) {
		respondToWrite(w, r, err)
		return
	}
	w.Header().Set("Content-Type", "application/x-protobuf")
	w.Write(partialSuccess(count.rejected, err)) // fails only if the client disconnected
}

// gunzip replaces b.body with its decompressed content, which may be at most limit bytes.
func (b *writeBuffer) gunzip(limit int) error {
	r, err := gzip.NewReader(bytes.NewReader(b.body))
	if err != nil {
		return statusErrorf(http.StatusBadRequest, "decompress: %v", err)
	}
	plain, err := io.ReadAll(io.LimitReader(r, int64(limit)+1))
	if err != nil {
		return statusErrorf(http.StatusBadRequest, "decompress: %v", err)
	} else if len(plain) > limit {
		return tooLargeError(limit)
	}
	b.body = plain
	return nil
}

// ingestOTLP stores the metrics in b.body. On partial success it returns both counts and an error.
func (s *Store) ingestOTLP(b *writeBuffer) (writeStats, error) {
	req, lost := otlp.Convert(b.body)
	if req == nil {
		return writeStats{}, statusErrorf(http.StatusBadRequest, "decode: %v", lost)
	}
	plain, err := req.OptimizedMarshal(nil)
	if err != nil {
		return writeStats{}, err
	}
	count, err := s.ingest(b, plain, snappy.Encode(nil, plain), true)
	if err == nil && lost != nil {
		err = statusErrorf(http.StatusBadRequest, "%v", lost)
	}
	return count, err
}

// partialSuccess encodes an ExportMetricsServiceResponse. It is empty when everything was stored.
func partialSuccess(rejected int, err error) []byte {
	if err == nil {
		return nil
	}
	body, _ := proto.Marshal(&collectorpb.ExportMetricsServiceResponse{ // fails only on invalid UTF-8
		PartialSuccess: &collectorpb.ExportMetricsPartialSuccess{
			RejectedDataPoints: int64(rejected),
			ErrorMessage:       strings.ToValidUTF8(err.Error(), "?"),
		},
	})
	return body
}
