package store

import (
	"bufio"
	"bytes"
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math"
	"net/http"
	"net/url"
	"strconv"
	"sync/atomic"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/benchfs/benchfs/internal/telemetry/push"
)

// isLocal reports whether r comes from a peer. Such requests are not fanned out again.
func isLocal(r *http.Request) bool { return r.Header.Get(push.ScopeHeader) == string(push.ScopeLocal) }

// queryable returns a merged view of this store and, unless local is set, its peers. Peer failures
// become warnings.
func (s *Store) queryable(local bool) storage.Queryable { return s.fanoutQueryable(local, math.MaxInt) }

// strictQueryable is for responses that cannot carry warnings. It fails if all replicas of a series
// may be unreachable.
func (s *Store) strictQueryable(local bool) storage.Queryable {
	return s.fanoutQueryable(local, len(s.cfg.Topology().Replicas))
}

// fanoutQueryable returns a merged view whose Select fails once more than maxFailures peers have
// failed.
func (s *Store) fanoutQueryable(local bool, maxFailures int) storage.Queryable {
	if local || len(s.cfg.Topology().Peers) == 0 {
		return s.db
	}
	return storage.QueryableFunc(func(from, to int64) (storage.Querier, error) {
		local, err := s.db.Querier(from, to)
		if err != nil {
			return nil, err
		}
		all := []storage.Querier{local}
		spare := new(atomic.Int64)
		spare.Store(int64(maxFailures))
		for _, addr := range s.cfg.Topology().Peers {
			all = append(all, &peer{client: s.cfg.Client, addr: addr, from: from, to: to, failureBudget: spare})
		}
		return storage.NewMergeQuerier(all, nil, storage.ChainedSeriesMerge), nil
	})
}

// peer is a storage.Querier for another store. It fetches samples by remote read and reports
// failures as warnings.
type peer struct {
	client   *http.Client
	addr     string
	from, to int64 // milliseconds

	failed        atomic.Bool   // a Select has failed
	failureBudget *atomic.Int64 // failures still tolerated; shared by the querier's peers
}

// maxPeerResponseBytes limits a peer's response to one selector.
const maxPeerResponseBytes = 1 << 30

func (p *peer) Close() error { return nil }

// Select implements storage.Querier. It buffers the whole response, because the merge cannot
// recover from a stream that fails midway.
func (p *peer) Select(ctx context.Context, _ bool, hints *storage.SelectHints, matchers ...*labels.Matcher) storage.SeriesSet {
	set, err := p.readSeries(ctx, hints, matchers)
	if err != nil && !p.failed.Swap(true) && p.failureBudget.Add(-1) < 0 {
		return storage.ErrSeriesSet(&apiError{http.StatusServiceUnavailable, "unavailable", fmt.Errorf("too many stores are unreachable: query store %s: %w", p.addr, err)})
	}
	return storage.NewSeriesSetFromChunkSeriesSet(&chunkSeriesList{all: set, warnings: p.asWarning(err)})
}

func (p *peer) asWarning(err error) annotations.Annotations {
	if err == nil {
		return nil
	}
	return annotations.New().Add(fmt.Errorf("query store %s: %w", p.addr, err))
}

func (p *peer) readSeries(ctx context.Context, hints *storage.SelectHints, matchers []*labels.Matcher) ([]*storage.ChunkSeriesEntry, error) {
	q := &prompb.Query{StartTimestampMs: p.from, EndTimestampMs: p.to}
	if hints != nil {
		q.Hints = &prompb.ReadHints{StartMs: hints.Start, EndMs: hints.End, StepMs: hints.Step, Func: hints.Func, RangeMs: hints.Range}
		q.StartTimestampMs, q.EndTimestampMs = max(p.from, hints.Start), min(p.to, hints.End)
	}
	for _, m := range matchers {
		q.Matchers = append(q.Matchers, &prompb.LabelMatcher{Type: prompb.LabelMatcher_Type(m.Type), Name: m.Name, Value: m.Value})
	}
	plain, err := (&prompb.ReadRequest{
		Queries: []*prompb.Query{q}, AcceptedResponseTypes: []prompb.ReadRequest_ResponseType{prompb.ReadRequest_STREAMED_XOR_CHUNKS},
	}).Marshal()
	if err != nil {
		return nil, err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, p.addr+"/api/v1/read", bytes.NewReader(snappy.Encode(nil, plain)))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Content-Type", "application/x-protobuf")
	req.Header.Set("Content-Encoding", "snappy")
	body, err := p.do(req)
	if err != nil {
		return nil, err
	}
	defer body.Close()
	return readFrames(bufio.NewReader(io.LimitReader(body, maxPeerResponseBytes)))
}

// do sends a request and returns the response body if the status is 200. The caller closes it.
func (p *peer) do(req *http.Request) (io.ReadCloser, error) {
	req.Header.Set(push.ScopeHeader, string(push.ScopeLocal))
	resp, err := p.client.Do(req)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode != http.StatusOK {
		defer resp.Body.Close()
		text, _ := io.ReadAll(io.LimitReader(resp.Body, 1024))
		return nil, fmt.Errorf("%s: %s", resp.Status, bytes.TrimSpace(text))
	}
	return resp.Body, nil
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// readFrames decodes a streamed remote read response. Each frame holds a length, a CRC-32C and a
// message; a series may span frames.
func readFrames(r *bufio.Reader) (all []*storage.ChunkSeriesEntry, err error) {
	var last labels.Labels
	var found []chunks.Meta
	flush := func() {
		if len(found) > 0 {
			of := found
			all = append(all, &storage.ChunkSeriesEntry{Lset: last, ChunkIteratorFn: func(chunks.Iterator) chunks.Iterator {
				return storage.NewListChunkSeriesIterator(of...)
			}})
		}
		found = nil
	}
	b := labels.NewScratchBuilder(0)
	for {
		frame, err := readFrame(r)
		if errors.Is(err, io.EOF) {
			flush()
			return all, nil
		} else if err != nil {
			return nil, err
		}
		var resp prompb.ChunkedReadResponse
		if err := resp.Unmarshal(frame); err != nil {
			return nil, err
		}
		for _, series := range resp.ChunkedSeries {
			if ls := series.ToLabels(&b, nil); !labels.Equal(ls, last) {
				flush()
				last = ls
			}
			for _, c := range series.Chunks {
				chunk, err := chunkenc.FromData(chunkenc.Encoding(c.Type), c.Data)
				if err != nil {
					return nil, err
				}
				found = append(found, chunks.Meta{Chunk: chunk, MinTime: c.MinTimeMs, MaxTime: c.MaxTimeMs})
			}
		}
	}
}

func readFrame(r *bufio.Reader) ([]byte, error) {
	size, err := binary.ReadUvarint(r)
	if err != nil {
		return nil, err // io.EOF at the end
	}
	if size > maxFrameBytes {
		return nil, fmt.Errorf("frame of %d bytes is too large", size)
	}
	b := make([]byte, 4+size)
	if _, err := io.ReadFull(r, b); err != nil {
		return nil, io.ErrUnexpectedEOF
	}
	if crc32.Checksum(b[4:], castagnoli) != binary.BigEndian.Uint32(b) {
		return nil, errors.New("corrupt frame: checksum mismatch")
	}
	return b[4:], nil
}

// chunkSeriesList adapts a slice to storage.ChunkSeriesSet.
type chunkSeriesList struct {
	all      []*storage.ChunkSeriesEntry
	at       int
	warnings annotations.Annotations
}

func (c *chunkSeriesList) Next() bool                        { c.at++; return c.at <= len(c.all) }
func (c *chunkSeriesList) At() storage.ChunkSeries           { return c.all[c.at-1] }
func (c *chunkSeriesList) Err() error                        { return nil }
func (c *chunkSeriesList) Warnings() annotations.Annotations { return c.warnings }

// LabelNames implements storage.Querier.
func (p *peer) LabelNames(ctx context.Context, hints *storage.LabelHints, matchers ...*labels.Matcher) ([]string, annotations.Annotations, error) {
	return p.fetchStrings(ctx, "labels", hints, matchers)
}

// LabelValues implements storage.Querier.
func (p *peer) LabelValues(ctx context.Context, name string, hints *storage.LabelHints, matchers ...*labels.Matcher) ([]string, annotations.Annotations, error) {
	return p.fetchStrings(ctx, "label/"+url.PathEscape(name)+"/values", hints, matchers)
}

func (p *peer) fetchStrings(ctx context.Context, path string, hints *storage.LabelHints, matchers []*labels.Matcher) ([]string, annotations.Annotations, error) {
	form := url.Values{"start": {formatTime(p.from)}, "end": {formatTime(p.to)}}
	if hints != nil && hints.Limit > 0 {
		form.Set("limit", strconv.Itoa(hints.Limit))
	}
	if len(matchers) > 0 {
		form.Set("match[]", formatSelector(matchers))
	}
	var found []string
	err := p.call(ctx, http.MethodGet, "/api/v1/"+path, form, &found)
	return found, p.asWarning(err), nil
}

// call sends an API request to the peer and decodes the response's data field into data.
func (p *peer) call(ctx context.Context, method, path string, form url.Values, data any) error {
	req, err := http.NewRequestWithContext(ctx, method, p.addr+path+"?"+form.Encode(), nil)
	if err != nil {
		return err
	}
	body, err := p.do(req)
	if err != nil {
		return err
	}
	defer body.Close()
	return json.NewDecoder(io.LimitReader(body, maxPeerResponseBytes)).Decode(&struct{ Data any }{data})
}

// redactURL masks the password in addr.
func redactURL(addr string) string {
	if u, err := url.Parse(addr); err == nil {
		return u.Redacted()
	}
	return addr
}

// callPeers forwards r to all peers, unless it came from one. It returns the successful results and
// the joined errors.
func callPeers[T any](s *Store, r *http.Request) (all []T, err error) {
	if isLocal(r) {
		return nil, nil
	}
	for _, addr := range s.cfg.Topology().Peers {
		var data T
		if e := (&peer{client: s.cfg.Client, addr: addr}).call(r.Context(), http.MethodPost, r.URL.Path, r.Form, &data); e != nil {
			err = errors.Join(err, fmt.Errorf("query store %s: %w", addr, e))
			continue
		}
		all = append(all, data)
	}
	return all, err
}

func formatTime(ms int64) string { return string(appendTime(nil, ms)) }

// formatSelector formats matchers as a PromQL selector.
func formatSelector(matchers []*labels.Matcher) string {
	b := []byte{'{'}
	for i, m := range matchers {
		if i > 0 {
			b = append(b, ',')
		}
		b = append(append(strconv.AppendQuote(b, m.Name), m.Type.String()...), strconv.Quote(m.Value)...)
	}
	return string(append(b, '}'))
}
