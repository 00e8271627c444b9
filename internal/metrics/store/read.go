package store

import (
	"cmp"
	"context"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"
	"net/http"
	"net/url"
	"slices"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"

	"github.com/benchfs/benchfs/internal/metrics/admission"
)

const (
	frameBytes    = 1 << 20         // chunk bytes after which a series continues in a new frame; Prometheus' default
	maxFrameBytes = 64 * frameBytes // far above any valid frame; keeps a corrupt length from being allocated

	// readRequestFactor limits a request, in multiples of MaxQueryBytes. info() builds long matchers.
	readRequestFactor = 8
)

// remoteReader serves Prometheus remote read, to clients and to peers.
type remoteReader struct {
	*env
	front   *frontend
	buffers *bufferPool
	cluster *cluster
}

// handleRead responds with streamed chunks if the client accepts them, and with samples otherwise.
func (rr *remoteReader) handleRead(w http.ResponseWriter, r *http.Request) {
	// Receive the body before taking a query slot, which a stalled client would occupy.
	req, err := rr.receiveRead(w, r)
	if err != nil {
		respondToWrite(w, r, err)
		return
	}
	r.Form = url.Values{} // keeps admitQuery from parsing the body as a form
	rr.front.admitQuery(rawHandler(func(w http.ResponseWriter, r *http.Request) error {
		stop := abortWritesAfter(r.Context(), w)
		defer stop()
		queries, err := rr.parseQueries(r.Context(), req)
		if err != nil {
			return err
		}
		if slices.Contains(req.AcceptedResponseTypes, prompb.ReadRequest_STREAMED_XOR_CHUNKS) {
			return rr.readChunks(w, r, queries)
		}
		return rr.readSamples(w, r, queries)
	})).ServeHTTP(w, r)
}

func (rr *remoteReader) receiveRead(w http.ResponseWriter, r *http.Request) (*prompb.ReadRequest, error) {
	b := getBuffer()
	defer rr.buffers.release(b)
	if err := rr.buffers.readSnappyBody(b, w, r); err != nil {
		return nil, err
	} else if len(b.plain) > readRequestFactor*rr.cfg.MaxQueryBytes {
		return nil, badRequestf("%v", rr.front.gate.RejectLength())
	}
	var req prompb.ReadRequest
	return &req, badRequest("decode", req.Unmarshal(b.plain))
}

// selection is one query of a remote read request.
type selection struct {
	from, to int64 // milliseconds, inclusive
	hints    *storage.SelectHints
	matchers []*labels.Matcher
}

func (rr *remoteReader) parseQueries(ctx context.Context, req *prompb.ReadRequest) (all []selection, _ error) {
	// NewMatcher compiles a pattern, and a short one can compile to a huge program. So all patterns of the request
	// are checked together, before the first is compiled.
	var patterns []string
	for _, q := range req.Queries {
		for _, m := range q.Matchers {
			if m.Type == prompb.LabelMatcher_RE || m.Type == prompb.LabelMatcher_NRE {
				patterns = append(patterns, m.Value)
			}
		}
	}
	if err := rr.front.gate.CheckRegexps(ctx, patterns); err != nil {
		return nil, err
	}

	for _, q := range req.Queries {
		// The TSDB takes the time range from the hints, so absent ones must not become zeros.
		h := cmp.Or(q.Hints, &prompb.ReadHints{StartMs: q.StartTimestampMs, EndMs: q.EndTimestampMs})
		s := selection{from: q.StartTimestampMs, to: q.EndTimestampMs, hints: &storage.SelectHints{
			Start: h.StartMs, End: h.EndMs, Step: h.StepMs, Range: h.RangeMs,
			Func: h.Func, Grouping: h.Grouping, By: h.By,
		}}
		for _, p := range q.Matchers {
			// NewMatcher accepts any type, and the TSDB would panic on it with a querier open.
			if _, known := prompb.LabelMatcher_Type_name[int32(p.Type)]; !known {
				return nil, badData(fmt.Errorf("unknown matcher type %d", p.Type))
			}
			m, err := labels.NewMatcher(labels.MatchType(p.Type), p.Name, p.Value)
			if err != nil {
				return nil, badData(err)
			}
			s.matchers = append(s.matchers, m)
		}
		all = append(all, s)
	}
	return all, nil
}

func (rr *remoteReader) readChunks(w http.ResponseWriter, r *http.Request, queries []selection) error {
	w.Header().Set("Content-Type", "application/x-streamed-protobuf; proto=prometheus.ChunkedReadResponse")
	for i, q := range queries {
		if err := streamChunks(r.Context(), w, rr.cluster.strictQueryable(isLocal(r)), i, q); err != nil {
			return err
		}
	}
	return nil
}

// streamChunks writes the stored chunks of the TSDB, or re-encodes the samples of a merged source.
func streamChunks(ctx context.Context, w io.Writer, source storage.Queryable, index int, q selection) error {
	// Only the local TSDB has chunks, which can be sent without decoding them. Those of several stores overlap and
	// are merged sample by sample. Either way the series are sorted, as the receiver's merge requires, and the
	// querier stays open to the end, because chunks may point into a memory-mapped block.
	var set storage.ChunkSeriesSet
	if stored, ok := source.(storage.ChunkQueryable); ok {
		querier, err := stored.ChunkQuerier(q.from, q.to)
		if err != nil {
			return err
		}
		defer querier.Close()
		set = querier.Select(ctx, true, q.hints, q.matchers...)
	} else {
		querier, err := source.Querier(q.from, q.to)
		if err != nil {
			return err
		}
		defer querier.Close()
		set = storage.NewSeriesSetToChunkSet(querier.Select(ctx, true, q.hints, q.matchers...))
	}

	var it chunks.Iterator
	for set.Next() {
		it = set.At().Iterator(it)
		if err := writeSeries(w, int64(index), prompb.FromLabels(set.At().Labels(), nil), it); err != nil {
			return err
		}
	}
	return set.Err()
}

// writeSeries writes one series as one or more frames.
func writeSeries(w io.Writer, query int64, ls []prompb.Label, it chunks.Iterator) error {
	// A series can cover the whole retention period. Cutting it into frames bounds the size of each message at both
	// ends; the receiver joins consecutive frames with equal labels. The length and the checksum are the framing of
	// Prometheus' streamed remote read.
	series := &prompb.ChunkedSeries{Labels: ls}
	size := 0
	flush := func() error {
		frame := prompb.ChunkedReadResponse{ChunkedSeries: []*prompb.ChunkedSeries{series}, QueryIndex: query}
		b, err := frame.Marshal()
		if err != nil {
			return err
		}
		series.Chunks = series.Chunks[:0]
		size = 0
		head := binary.AppendUvarint(nil, uint64(len(b)))
		if _, err := w.Write(binary.BigEndian.AppendUint32(head, crc32.Checksum(b, castagnoli))); err != nil {
			return err
		}
		_, err = w.Write(b)
		return err
	}

	for it.Next() {
		c := it.At()
		series.Chunks = append(series.Chunks, prompb.Chunk{
			MinTimeMs: c.MinTime, MaxTimeMs: c.MaxTime,
			Type: prompb.Chunk_Encoding(c.Chunk.Encoding()), Data: c.Chunk.Bytes(),
		})
		size += len(c.Chunk.Bytes())
		if size >= frameBytes {
			if err := flush(); err != nil {
				return err
			}
		}
	}

	// Send no empty frame, as after a series that ended exactly at a cut.
	if err := it.Err(); err != nil || len(series.Chunks) == 0 {
		return err
	}
	return flush()
}

func (rr *remoteReader) readSamples(w http.ResponseWriter, r *http.Request, queries []selection) error {
	resp := prompb.ReadResponse{}
	left := rr.cfg.MaxSamples
	for _, q := range queries {
		querier, err := rr.cluster.strictQueryable(isLocal(r)).Querier(q.from, q.to)
		if err != nil {
			return err
		}
		result, err := rr.collectSamples(r.Context(), querier.Select(r.Context(), true, q.hints, q.matchers...), &left)
		querier.Close()
		if err != nil {
			return err
		}
		resp.Results = append(resp.Results, result)
	}
	b, err := resp.Marshal()
	if err != nil {
		return err
	}
	w.Header().Set("Content-Type", "application/x-protobuf")
	w.Header().Set("Content-Encoding", "snappy")
	_, err = w.Write(snappy.Encode(nil, b))
	return err
}

// collectSamples reads set, decrementing *left per sample. It fails when that budget runs out.
func (rr *remoteReader) collectSamples(
	ctx context.Context, set storage.SeriesSet, left *int,
) (*prompb.QueryResult, error) {
	// This kind of response is a single message, and so is built in memory, without the engine and its limits. It
	// is therefore charged as it grows, and fails before it has taken the memory. The count alone would not do,
	// since labels and histograms vary in size. Charge also notices cancellation.
	result := &prompb.QueryResult{}
	var it chunkenc.Iterator
	for set.Next() {
		series := &prompb.TimeSeries{Labels: prompb.FromLabels(set.At().Labels(), nil)}
		if err := admission.Charge(ctx, estimateMessageBytes(set.At().Labels())); err != nil {
			return nil, err
		}
		it = set.At().Iterator(it)
		for kind := it.Next(); kind != chunkenc.ValNone; kind = it.Next() {
			*left--
			if *left < 0 {
				return nil, rr.rejections.Reject("samples", http.StatusBadRequest, "sample limit exceeded; "+
					"narrow the query, request streamed chunks or raise metrics.max_query_samples")
			}

			// A histogram counts three times: as a message, encoded and compressed.
			bytes := int64(messageBytes)
			switch kind {
			case chunkenc.ValFloat:
				t, v := it.At()
				series.Samples = append(series.Samples, prompb.Sample{Timestamp: t, Value: v})
			case chunkenc.ValHistogram:
				t, h := it.AtHistogram(nil)
				series.Histograms = append(series.Histograms, prompb.FromIntHistogram(t, h))
				bytes += 3 * histogramBytes(h, nil)
			case chunkenc.ValFloatHistogram:
				t, h := it.AtFloatHistogram(nil)
				series.Histograms = append(series.Histograms, prompb.FromFloatHistogram(t, h))
				bytes += 3 * histogramBytes(nil, h)
			}
			if err := admission.Charge(ctx, bytes); err != nil {
				return nil, err
			}
		}
		if it.Err() != nil {
			return nil, it.Err()
		}
		result.Timeseries = append(result.Timeseries, series)
	}
	return result, set.Err()
}
