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
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/prompb"
	"github.com/prometheus/prometheus/storage"
	"github.com/prometheus/prometheus/tsdb/chunkenc"
	"github.com/prometheus/prometheus/tsdb/chunks"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/benchfs/benchfs/internal/stats/push"
)

// isLocal reports whether r comes from a peer. Such requests are not fanned out again.
func isLocal(r *http.Request) bool { return r.Header.Get(push.ScopeHeader) == string(push.ScopeLocal) }

// peer is a client of another store, for use by one goroutine.
type peer struct {
	client   *http.Client
	addr     string
	from, to int64 // milliseconds
	gap      span  // as of its last response
}

// maxPeerResponseBytes limits a peer's response to one selector. It is an arbitrary last resort: within a query,
// the memory budget normally ends a large response much earlier.
const maxPeerResponseBytes = 1 << 30

// readSeries returns the peer's series for one selector, sorted by labels. It reads them completely, so that the
// caller can do without a peer that fails halfway.
func (p *peer) readSeries(
	ctx context.Context, hints *storage.SelectHints, matchers []*labels.Matcher,
) ([]*storage.ChunkSeriesEntry, error) {
	// p's range is that of the whole query. The hints narrow it to what this selector needs.
	q := &prompb.Query{StartTimestampMs: p.from, EndTimestampMs: p.to}
	if hints != nil {
		q.Hints = &prompb.ReadHints{
			StartMs: hints.Start, EndMs: hints.End, StepMs: hints.Step, Func: hints.Func, RangeMs: hints.Range,
		}
		q.StartTimestampMs = max(p.from, hints.Start)
		q.EndTimestampMs = min(p.to, hints.End)
	}
	for _, m := range matchers {
		kind := prompb.LabelMatcher_Type(m.Type)
		q.Matchers = append(q.Matchers, &prompb.LabelMatcher{Type: kind, Name: m.Name, Value: m.Value})
	}

	// Request chunks rather than samples. The peer sends them as they are stored, and they stay compressed here
	// until the engine reads them.
	plain, err := (&prompb.ReadRequest{
		Queries:               []*prompb.Query{q},
		AcceptedResponseTypes: []prompb.ReadRequest_ResponseType{prompb.ReadRequest_STREAMED_XOR_CHUNKS},
	}).Marshal()
	if err != nil {
		return nil, err
	}
	body, err := p.do(ctx, http.MethodPost, "/api/v1/read", snappy.Encode(nil, plain))
	if err != nil {
		return nil, err
	}
	defer body.Close()

	var all []*storage.ChunkSeriesEntry
	err = scanFrames(io.LimitReader(body, maxPeerResponseBytes), func(ls labels.Labels, of []chunks.Meta) error {
		iterate := func(chunks.Iterator) chunks.Iterator { return storage.NewListChunkSeriesIterator(of...) }
		all = append(all, &storage.ChunkSeriesEntry{Lset: ls, ChunkIteratorFn: iterate})
		return nil
	})
	return all, err
}

// do sends a request and returns the response body if the status is 200. The caller closes it.
func (p *peer) do(ctx context.Context, method, path string, message []byte) (io.ReadCloser, error) {
	req, err := http.NewRequestWithContext(ctx, method, p.addr+path, bytes.NewReader(message))
	if err != nil {
		return nil, err
	}
	if message != nil {
		req.Header.Set("Content-Type", "application/x-protobuf")
		req.Header.Set("Content-Encoding", "snappy")
	}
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
	p.gap = parseGap(resp.Header)
	return resp.Body, nil
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// scanFrames passes each series of a streamed response to visit, which may keep it. Each frame holds a
// length, a CRC-32C and a message; a series may span frames.
func scanFrames(stream io.Reader, visit func(labels.Labels, []chunks.Meta) error) error {
	// No frame says that it is the last of its series. Chunks are therefore collected until other labels appear or
	// the stream ends, so that visit sees each series once. It may keep the slice, so that is not reused.
	var last labels.Labels
	var found []chunks.Meta
	flush := func() (err error) {
		if len(found) > 0 {
			err = visit(last, found)
			found = nil
		}
		return err
	}

	r := bufio.NewReader(stream)
	b := labels.NewScratchBuilder(0)
	for {
		// Only an end between frames is io.EOF. After any other error the pending series may be incomplete, and is
		// dropped.
		frame, err := readFrame(r)
		if errors.Is(err, io.EOF) {
			return flush()
		} else if err != nil {
			return err
		}
		var resp prompb.ChunkedReadResponse
		if err := resp.Unmarshal(frame); err != nil {
			return err
		}
		for _, series := range resp.ChunkedSeries {
			if ls := series.ToLabels(&b, nil); !labels.Equal(ls, last) {
				if err := flush(); err != nil {
					return err
				}
				last = ls
			}
			for _, c := range series.Chunks {
				chunk, err := chunkenc.FromData(chunkenc.Encoding(c.Type), c.Data)
				if err != nil {
					return err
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
	if _, err := io.ReadFull(r, b); errors.Is(err, io.EOF) {
		// The caller would take io.EOF for the regular end of the stream.
		return nil, io.ErrUnexpectedEOF
	} else if err != nil {
		return nil, err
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

func (c *chunkSeriesList) Next() bool {
	c.at++
	return c.at <= len(c.all)
}
func (c *chunkSeriesList) At() storage.ChunkSeries           { return c.all[c.at-1] }
func (c *chunkSeriesList) Err() error                        { return nil }
func (c *chunkSeriesList) Warnings() annotations.Annotations { return c.warnings }

func (p *peer) fetchLabels(
	ctx context.Context, name string, hints *storage.LabelHints, matchers []*labels.Matcher,
) ([]string, error) {
	form := url.Values{"start": {formatTime(p.from)}, "end": {formatTime(p.to)}}
	if hints != nil && hints.Limit > 0 {
		form.Set("limit", strconv.Itoa(hints.Limit))
	}
	if len(matchers) > 0 {
		form.Set("match[]", formatSelector(matchers))
	}
	path := "/api/v1/labels"
	if name != "" {
		path = "/api/v1/label/" + url.PathEscape(name) + "/values"
	}
	var found []string
	err := p.call(ctx, http.MethodGet, path, form, &found)
	return found, err
}

// call sends an API request to the peer and decodes the response's data field into data.
func (p *peer) call(ctx context.Context, method, path string, form url.Values, data any) error {
	body, err := p.do(ctx, method, path+"?"+form.Encode(), nil)
	if err != nil {
		return err
	}
	defer body.Close()
	return json.NewDecoder(io.LimitReader(body, maxPeerResponseBytes)).Decode(&struct{ Data any }{data})
}

func (p *peer) get(ctx context.Context, endpoint string, form url.Values, data any) error {
	return p.call(ctx, http.MethodGet, "/api/v1/"+endpoint, form, data)
}

// redactURL masks the password in addr.
func redactURL(addr string) string {
	if u, err := url.Parse(addr); err == nil {
		return u.Redacted()
	}
	return addr
}

func formatDate(ms int64) string { return time.UnixMilli(ms).UTC().Format(time.RFC3339) }

func formatTime(ms int64) string { return string(appendTime(nil, ms)) }

// formatSelector formats matchers as a PromQL selector.
func formatSelector(matchers []*labels.Matcher) string {
	var parts []string
	for _, m := range matchers {
		parts = append(parts, fmt.Sprintf("%q%s%q", m.Name, m.Type, m.Value))
	}
	return "{" + strings.Join(parts, ",") + "}"
}
