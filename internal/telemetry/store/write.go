package store

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"mime"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/golang/snappy"

	"github.com/benchfs/benchfs/internal/telemetry/push"
	"github.com/benchfs/benchfs/internal/telemetry/remotewrite"
)

// refusal is an answer other than 2xx.
type refusal struct {
	code int
	text string
}

func (r *refusal) Error() string { return r.text }

func refuse(code int, format string, args ...any) error {
	return &refusal{code, fmt.Sprintf(format, args...)}
}

// write is the memory of one request that brings samples, kept for the next.
type write struct {
	body, plain []byte
	request     remotewrite.Request
	series      []known
	scope       push.Scope
	taken       int // bytes out of the store's budget
}

var writes = sync.Pool{New: func() any { return new(write) }}

// maxBodies is how many bodies of full size may be in memory at once.
const maxBodies = 16

// take takes n bytes for b out of the budget of all requests, until done.
func (s *Store) take(b *write, n int) error {
	b.taken += n
	if s.memory.Add(int64(n)) > maxBodies*int64(s.cfg.MaxRequestBytes) {
		return refuse(http.StatusServiceUnavailable, "too many writes at once")
	}
	return nil
}

// done gives b back.
func (s *Store) done(b *write) {
	s.memory.Add(-int64(b.taken))
	b.taken = 0
	writes.Put(b)
}

// handleWrite answers remote write, 1.0 and 2.0.
func (s *Store) handleWrite(w http.ResponseWriter, r *http.Request) {
	v2, err := protocol(r.Header)
	if err != nil {
		answerWrite(w, r, err)
		return
	}
	b := writes.Get().(*write)
	defer s.done(b)
	var count written
	if err = s.receive(b, w, r); err == nil {
		count, err = s.ingest(b, b.plain, b.body, v2)
	}
	if v2 {
		h := w.Header()
		h.Set("X-Prometheus-Remote-Write-Samples-Written", strconv.Itoa(count.samples))
		h.Set("X-Prometheus-Remote-Write-Histograms-Written", strconv.Itoa(count.histograms))
		h.Set("X-Prometheus-Remote-Write-Exemplars-Written", strconv.Itoa(count.exemplars))
	}
	answerWrite(w, r, err)
}

// answerWrite answers 204, or why not: what is no refusal is the store's fault and to be sent again.
func answerWrite(w http.ResponseWriter, r *http.Request, err error) {
	if err == nil {
		w.WriteHeader(http.StatusNoContent)
		return
	}
	no := &refusal{http.StatusServiceUnavailable, err.Error()}
	errors.As(err, &no)
	if no.code == http.StatusServiceUnavailable {
		w.Header().Set("Retry-After", "1")
	}
	if no == errBufferFull && repeats429(r.UserAgent()) {
		no = &refusal{http.StatusTooManyRequests, no.text}
	}
	http.Error(w, no.text, no.code)
}

var errBufferFull = &refusal{http.StatusServiceUnavailable, "too many samples wait to be stored, see metrics.buffer_samples"}

// repeats429 reports whether a sender is known to send again what was answered with 429. A Prometheus drops it by default.
func repeats429(userAgent string) bool {
	name, _, _ := strings.Cut(userAgent, "/")
	return name == "benchfs" || name == "vmagent"
}

// protocol tells from the headers whether a request speaks 2.0 rather than 1.0.
func protocol(h http.Header) (v2 bool, err error) {
	if enc := strings.Join(h.Values("Content-Encoding"), ", "); enc != "" && enc != "snappy" {
		return false, refuse(http.StatusUnsupportedMediaType, "content encoding %q is not snappy", enc)
	}
	media, params, err := mime.ParseMediaType(h.Get("Content-Type"))
	if h.Get("Content-Type") != "" && (err != nil || media != "application/x-protobuf") {
		return false, refuse(http.StatusUnsupportedMediaType, "content type %q is not application/x-protobuf", h.Get("Content-Type"))
	}
	switch params["proto"] {
	case "", "prometheus.WriteRequest":
		return false, nil
	case "io.prometheus.write.v2.Request":
		return true, nil
	}
	return false, refuse(http.StatusUnsupportedMediaType, "protobuf message %q is not known", params["proto"])
}

// store decodes and stores a request, given plain and packed, unless too many samples wait already.
func (s *Store) store(b *write, plain, packed []byte, v2 bool) (written, error) {
	if err := b.decode(plain, v2); err != nil {
		return written{}, refuse(http.StatusBadRequest, "decode: %v", err)
	} else if len(plain) > 0 && b.request.Empty() { // the messages share no field, so one looks like nothing to the other's decoder
		return written{}, refuse(http.StatusBadRequest, "the body is not the message that Content-Type names")
	}
	n := int64(len(b.request.Samples) + b.request.Histograms())
	defer s.buffered.Add(-n)
	if all := s.buffered.Add(n); all > int64(s.cfg.BufferSamples) && all > n { // one write is taken however large
		return written{}, errBufferFull
	}
	return s.append(b, packed, v2)
}

// past reports whether the samples may be of any age.
func (b *write) past() bool { return b.scope == push.Past || b.scope == push.PastCopy }

// ingest is store, and does not let the past pile up in memory.
func (s *Store) ingest(b *write, plain, packed []byte, v2 bool) (written, error) {
	if b.past() && s.cfg.OutOfOrder == 0 {
		return written{}, refuse(http.StatusBadRequest, "a store that takes no late samples takes no old ones either")
	}
	count, err := s.store(b, plain, packed, v2)
	if b.past() {
		select {
		case s.hasPast <- struct{}{}: // which may take longer than a sender waits
		default:
		}
	}
	return count, err
}

// receive reads a body into b.body and unpacks it into b.plain.
func (s *Store) receive(b *write, w http.ResponseWriter, r *http.Request) error {
	limit := s.cfg.MaxRequestBytes
	if err := s.read(b, w, r, snappy.MaxEncodedLen(limit)); err != nil {
		return err
	}
	n, _ := binary.Uvarint(b.body) // the length unpacked
	if n > uint64(limit) {
		return tooLarge(limit)
	}
	err := s.take(b, int(n))
	if err != nil {
		return err
	}
	if b.plain, err = snappy.Decode(b.plain[:cap(b.plain)], b.body); err != nil {
		return refuse(http.StatusBadRequest, "unpack: %v", err)
	}
	return nil
}

func tooLarge(limit int) error {
	return refuse(http.StatusRequestEntityTooLarge, "a request may have %d bytes", limit)
}

// read reads a body of at most limit bytes into b.body. How long that may take is for the server to say.
func (s *Store) read(b *write, w http.ResponseWriter, r *http.Request, limit int) error {
	if r.ContentLength > int64(limit) {
		return tooLarge(limit)
	}
	if b.scope = push.Scope(r.Header.Get(push.ScopeHeader)); !slices.Contains(scopes, b.scope) {
		b.scope = push.Alone
	}
	conn := http.NewResponseController(w)
	defer context.AfterFunc(r.Context(), func() { conn.SetReadDeadline(time.Now()) })() // in a test it may be no connection
	b.body = b.body[:0]
	for body := http.MaxBytesReader(w, r.Body, int64(limit)); ; {
		b.body = append(b.body, 0)[:len(b.body)] // makes room
		n, err := body.Read(b.body[len(b.body):cap(b.body)])
		b.body = b.body[:len(b.body)+n]
		if errors.Is(err, io.EOF) {
			return nil
		} else if large := (*http.MaxBytesError)(nil); errors.As(err, &large) {
			return tooLarge(limit)
		} else if err != nil {
			return fmt.Errorf("read the body: %w", err) // to be sent again
		}
		if err := s.take(b, n); err != nil {
			return err
		}
	}
}
