package store

import (
	"errors"
	"fmt"
	"mime"
	"net/http"
	"strconv"
	"strings"
	"sync/atomic"

	"github.com/golang/snappy"
	writev2 "github.com/prometheus/prometheus/prompb/io/prometheus/write/v2"
	collectorpb "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/benchfs/benchfs/internal/base/wal"
	"github.com/benchfs/benchfs/internal/metrics/admission"
	"github.com/benchfs/benchfs/internal/metrics/otlp"
	"github.com/benchfs/benchfs/internal/stats/push"
)

// statusError is a write error with an HTTP status.
type statusError struct {
	code int
	text string
}

func (r *statusError) Error() string { return r.text }

func statusErrorf(code int, format string, args ...any) error {
	return &statusError{code, fmt.Sprintf(format, args...)}
}

func badRequestf(format string, a ...any) error {
	return statusErrorf(http.StatusBadRequest, format, a...)
}

func badMediaf(format string, a ...any) error {
	return statusErrorf(http.StatusUnsupportedMediaType, format, a...)
}

// writeStatus returns the HTTP status of a failed write. Server-side failures get a retryable 503.
func writeStatus(err error) int {
	if known, ok := errors.AsType[*statusError](err); ok {
		return known.code
	}
	return http.StatusServiceUnavailable
}

// ingester decodes the write protocols, and acknowledges a write once it is stored and replicated.
type ingester struct {
	*env
	buffers   *bufferPool
	forwarder *forwarder
	store     func(b *writeBuffer, compressed []byte, v2 bool) (writeStats, error)
	buffered  atomic.Int64 // samples in unacknowledged writes
}

// handleWrite serves remote write 1.0 and 2.0.
func (in *ingester) handleWrite(w http.ResponseWriter, r *http.Request) {
	v2, err := detectProtocol(r.Header)
	if err != nil {
		respondToWrite(w, r, err)
		return
	}
	b := getBuffer()
	defer in.buffers.release(b)
	var count writeStats
	if err = in.buffers.readSnappyBody(b, w, r); err == nil {
		count, err = in.ingest(b, b.plain, b.body, v2)
	}
	if v2 {
		h := w.Header()
		h.Set("X-Prometheus-Remote-Write-Samples-Written", strconv.Itoa(count.samples))
		h.Set("X-Prometheus-Remote-Write-Histograms-Written", strconv.Itoa(count.histograms))
		h.Set("X-Prometheus-Remote-Write-Exemplars-Written", strconv.Itoa(count.exemplars))
	}
	respondToWrite(w, r, err)
}

// respondToWrite sends 204 or an error. Errors other than statusError are server-side failures and
// get a retryable 503.
func respondToWrite(w http.ResponseWriter, r *http.Request, err error) {
	if err == nil {
		w.WriteHeader(http.StatusNoContent)
		return
	}
	statusErr := &statusError{http.StatusServiceUnavailable, err.Error()}
	errors.As(err, &statusErr)
	if statusErr.code == http.StatusServiceUnavailable {
		w.Header().Set("Retry-After", "1")
	}
	if statusErr == errBufferFull && retriesOn429(r.UserAgent()) {
		statusErr = &statusError{http.StatusTooManyRequests, statusErr.text}
	}
	http.Error(w, statusErr.text, statusErr.code)
}

var errBufferFull = &statusError{http.StatusServiceUnavailable, "ingest buffer full; see metrics.buffer_samples"}

// retriesOn429 reports whether a client is known to retry after 429. Prometheus drops the samples
// by default.
func retriesOn429(userAgent string) bool {
	name, _, _ := strings.Cut(userAgent, "/")
	return name == "benchfs" || name == "vmagent"
}

// detectProtocol reports whether the headers select remote write 2.0 rather than 1.0.
func detectProtocol(h http.Header) (v2 bool, err error) {
	if enc := strings.Join(h.Values("Content-Encoding"), ", "); enc != "" && enc != "snappy" {
		return false, badMediaf("content encoding %q is not snappy", enc)
	}
	media, params, err := mime.ParseMediaType(h.Get("Content-Type"))
	if h.Get("Content-Type") != "" && (err != nil || media != "application/x-protobuf") {
		return false, badMediaf("content type %q is not application/x-protobuf", h.Get("Content-Type"))
	}
	switch params["proto"] {
	case "", "prometheus.WriteRequest":
		return false, nil
	case "io.prometheus.write.v2.Request":
		return true, nil
	}
	return false, badMediaf("unsupported protobuf message %q", params["proto"])
}

// decodeAndAppend stores a request, given both decompressed and compressed, unless the ingest
// buffer is full.
func (in *ingester) decodeAndAppend(b *writeBuffer, plain, compressed []byte, v2 bool) (writeStats, error) {
	b.request.Reserve = func(n int) error { return in.buffers.reserve(b, n) }
	if err := b.decode(plain, v2); err != nil {
		return writeStats{}, badRequest("decode", err)
	} else if len(plain) > 0 && b.request.Empty() {
		// Versions 1.0 and 2.0 share no field numbers, so a body of the wrong version decodes as an empty request.
		// Acknowledging it would silently lose its samples.
		return writeStats{}, badRequestf("body does not match the protobuf message in Content-Type")
	}
	n := int64(len(b.request.Samples) + b.request.Histograms())
	defer in.buffered.Add(-n)
	// A lone write may exceed the limit, and a flood must not hold up the cluster's own samples.
	if all := in.buffered.Add(n); all > int64(in.cfg.BufferSamples) && all > n && b.sender == admission.External {
		in.rejections.Count("writes")
		return writeStats{}, errBufferFull
	}
	return in.store(b, compressed, v2)
}

// isBackfill reports whether the write is exempt from the out-of-order window.
func (b *writeBuffer) isBackfill() bool {
	return b.scope == push.ScopeBackfill || b.scope == push.ScopeBackfillReplica
}

// ingest stores a request, and waits until a replica has it if the sender has not replicated it.
// It may reset b.
func (in *ingester) ingest(b *writeBuffer, plain, compressed []byte, v2 bool) (writeStats, error) {
	// Backfilled samples are older than the head, and the TSDB accepts those only on its out-of-order path.
	if b.isBackfill() && in.cfg.OutOfOrder == 0 {
		return writeStats{}, badRequestf("backfill requires out-of-order ingestion; see metrics.out_of_order")
	}

	// Only some scopes are replicated. A replica's own copy, for one, must not be sent on again.
	_, replicate := replicaScopes[b.scope]
	replicate = replicate && len(in.cfg.Topology().Replicas) > 0

	// If no replica is taking writes, this one would be logged, time out and be retried, adding a record each time
	// that cannot be deleted. Refuse it before it is stored.
	if replicate && in.forwarder.isStalled(in.cfg.replicaTimeout) {
		return writeStats{}, errUnreplicated
	}
	count, err := in.decodeAndAppend(b, plain, compressed, v2)

	// Without a WAL record, nothing will be sent to a replica.
	if !replicate || count.end == (wal.Position{}) {
		return count, err
	}

	// Release the memory before waiting. Two stores whose budgets were full of waiting writes would refuse each
	// other's replicas, and all would time out. The caller releases b as well, so it is left empty.
	used := *b
	*b = writeBuffer{}
	in.buffers.release(&used)

	// After a partial rejection the sender does not retry, although the accepted samples are on one store only. The
	// retryable error therefore wins.
	if replicaErr := in.forwarder.awaitReplica(count.end); err == nil || replicaErr == errUnreplicated {
		err = replicaErr
	}
	return count, err
}

// ingestConverted ingests a request that was converted from another format.
func (in *ingester) ingestConverted(b *writeBuffer, req *writev2.Request) (writeStats, error) {
	plain, err := req.OptimizedMarshal(nil)
	if err != nil {
		return writeStats{}, err
	}
	return in.ingest(b, plain, snappy.Encode(nil, plain), true)
}

// handleOTLP ingests OTLP/HTTP metrics in protobuf or JSON encoding.
func (in *ingester) handleOTLP(w http.ResponseWriter, r *http.Request) {
	media, _, err := mime.ParseMediaType(r.Header.Get("Content-Type"))
	isJSON := media == "application/json"
	if err != nil || media != "application/x-protobuf" && !isJSON {
		respondToWrite(w, r, badMediaf("unsupported content type: send application/x-protobuf or application/json"))
		return
	}
	b := getBuffer()
	defer in.buffers.release(b)
	if err := in.buffers.readEncodedBody(b, w, r); err != nil {
		respondToWrite(w, r, err)
		return
	}
	count, err := in.ingestOTLP(b, isJSON)
	isPartial := writeStatus(err) == http.StatusBadRequest && count.samples+count.histograms > 0
	if err != nil && !isPartial { // OTLP reports partial success with status 200
		respondToWrite(w, r, err)
		return
	}
	w.Header().Set("Content-Type", media)
	w.Write(encodeOTLPResponse(count.rejected, err, isJSON)) // fails only if the client disconnected
}

// ingestOTLP stores the metrics in b.body. On partial success it returns both counts and an error.
func (in *ingester) ingestOTLP(b *writeBuffer, isJSON bool) (writeStats, error) {
	reserve := func(n int) error { return in.buffers.reserve(b, n) }
	req, lost := otlp.Converter{JSON: isJSON, Reserve: reserve}.Convert(b.body)
	if req == nil {
		return writeStats{}, badRequest("decode", lost)
	}
	count, err := in.ingestConverted(b, req)
	if err == nil && lost != nil {
		err = badRequestf("%v", lost)
	}
	return count, err
}

// encodeOTLPResponse encodes an ExportMetricsServiceResponse, which reports partial success unless
// err is nil.
func encodeOTLPResponse(rejected int, err error, isJSON bool) []byte {
	resp := &collectorpb.ExportMetricsServiceResponse{}
	marshal := proto.Marshal
	if isJSON {
		marshal = protojson.Marshal
	}
	if err != nil {
		resp.PartialSuccess = &collectorpb.ExportMetricsPartialSuccess{
			RejectedDataPoints: int64(rejected), ErrorMessage: strings.ToValidUTF8(err.Error(), "?"),
		}
	}
	body, _ := marshal(resp) // fails only on invalid UTF-8
	return body
}
