package store

import (
	"bytes"
	"compress/gzip"
	"encoding/binary"
	"errors"
	"io"
	"mime"
	"net/http"

	"github.com/golang/snappy"

	"github.com/benchfs/benchfs/internal/telemetry/otlp"
)

// handleOTLP stores metrics of the OpenTelemetry protocol, as protobuf over HTTP.
func (s *Store) handleOTLP(w http.ResponseWriter, r *http.Request) {
	media, _, err := mime.ParseMediaType(r.Header.Get("Content-Type"))
	if enc := r.Header.Get("Content-Encoding"); err != nil || media != "application/x-protobuf" || enc != "" && enc != "gzip" {
		answerWrite(w, r, refuse(http.StatusUnsupportedMediaType, "only application/x-protobuf is taken, plain or with gzip"))
		return
	}
	b := writes.Get().(*write)
	defer s.done(b)
	err = s.read(b, w, r, s.cfg.MaxRequestBytes)
	if err == nil && r.Header.Get("Content-Encoding") == "gzip" {
		err = b.gunzip(s.cfg.MaxRequestBytes)
	}
	if err != nil {
		answerWrite(w, r, err)
		return
	}
	count, err := s.convert(b)
	if no := (*refusal)(nil); err != nil && (!errors.As(err, &no) || no.code != http.StatusBadRequest || count.samples+count.histograms == 0) {
		answerWrite(w, r, err)
		return
	}
	w.Header().Set("Content-Type", "application/x-protobuf")
	w.Write(partialSuccess(count.bad, err)) // the client is gone
}

// gunzip unpacks b.body in place, to at most limit bytes.
func (b *write) gunzip(limit int) error {
	r, err := gzip.NewReader(bytes.NewReader(b.body))
	if err != nil {
		return refuse(http.StatusBadRequest, "unpack: %v", err)
	}
	plain, err := io.ReadAll(io.LimitReader(r, int64(limit)+1))
	if err != nil {
		return refuse(http.StatusBadRequest, "unpack: %v", err)
	} else if len(plain) > limit {
		return tooLarge(limit)
	}
	b.body = plain
	return nil
}

// convert stores the metrics in b.body. An error of what was left out comes together with the count of what was stored.
func (s *Store) convert(b *write) (written, error) {
	req, lost := otlp.Convert(b.body)
	if req == nil {
		return written{}, refuse(http.StatusBadRequest, "decode: %v", lost)
	}
	plain, err := req.OptimizedMarshal(nil)
	if err != nil {
		return written{}, err
	}
	count, err := s.ingest(b, plain, snappy.Encode(nil, plain), true)
	if err == nil && lost != nil {
		err = refuse(http.StatusBadRequest, "%v", lost)
	}
	return count, err
}

// partialSuccess encodes an ExportMetricsServiceResponse. It is empty when everything was stored.
func partialSuccess(rejected int, err error) []byte {
	if err == nil {
		return nil
	}
	partial := binary.AppendUvarint([]byte{0x08}, uint64(rejected))
	partial = binary.AppendUvarint(append(partial, 0x12), uint64(len(err.Error())))
	partial = append(partial, err.Error()...)
	return append(binary.AppendUvarint([]byte{0x0a}, uint64(len(partial))), partial...)
}
