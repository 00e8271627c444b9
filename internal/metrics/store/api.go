package store

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"slices"
	"strconv"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/util/annotations"

	"github.com/benchfs/benchfs/internal/metrics/admission"
)

// apiFunc handles one JSON API endpoint. Parameters come from the URL or a POST form.
type apiFunc func(r *http.Request) (*apiResult, error)

// apiResult is the content of a successful response.
type apiResult struct {
	data     any // a jsonAppender or a value for encoding/json
	warnings annotations.Annotations
	close    func() // called after data is written; may be nil
}

// jsonAppender is implemented by results that encoding/json handles slowly or not at all.
// appendJSON stops once b exceeds limit bytes, which bounds the memory of an oversized response.
type jsonAppender interface {
	appendJSON(b []byte, limit int) []byte
}

// apiError is an error with an HTTP status and a Prometheus errorType.
type apiError struct {
	code  int
	class string
	err   error
}

func (e *apiError) Error() string { return e.err.Error() }
func (e *apiError) Unwrap() error { return e.err }

func badData(err error) error { return &apiError{http.StatusBadRequest, "bad_data", err} }

func unavailable(err error) error {
	return &apiError{http.StatusServiceUnavailable, "unavailable", err}
}

func badParam(name string, err error) error {
	return badData(fmt.Errorf("invalid parameter %q: %w", name, err))
}

// statusClientClosed is the status that nginx and Prometheus use when the client disconnects.
const statusClientClosed = 499

// classifyError maps an engine or TSDB error to an API error.
func classifyError(err error) *apiError {
	var limit *admission.Error
	var known *apiError
	var canceled promql.ErrQueryCanceled
	var timeout promql.ErrQueryTimeout
	var broken promql.ErrStorage
	switch {
	case errors.As(err, &limit):
		classes := map[int]string{http.StatusBadRequest: "bad_data", http.StatusTooManyRequests: "unavailable"}
		class := classes[limit.Status]
		return &apiError{limit.Status, cmp.Or(class, "execution"), limit}
	case errors.As(err, &known):
		return known
	case errors.As(err, &canceled), errors.Is(err, context.Canceled):
		return &apiError{statusClientClosed, "canceled", err}
	case errors.As(err, &timeout), errors.Is(err, context.DeadlineExceeded):
		return &apiError{http.StatusServiceUnavailable, "timeout", err}
	case errors.As(err, &broken):
		return &apiError{http.StatusInternalServerError, "internal", err}
	}
	return &apiError{http.StatusUnprocessableEntity, "execution", err}
}

func writeError(w http.ResponseWriter, err error) {
	e := classifyError(err)
	w.Header().Set("Content-Type", "application/json")
	if e.code == http.StatusTooManyRequests {
		w.Header().Set("Retry-After", "1")
	}
	body, _ := json.Marshal(map[string]string{"status": "error", "errorType": e.class, "error": e.err.Error()})
	w.WriteHeader(e.code)
	w.Write(body) // fails only if the client disconnected
}

func (r *apiResult) encode(query string, limit int) (b []byte, err error) {
	b = append(b, `{"status":"success","data":`...)
	if data, ok := r.data.(jsonAppender); ok {
		b = data.appendJSON(b, limit)
	} else {
		data, err := json.Marshal(r.data)
		if err != nil {
			return nil, err
		}
		b = append(b, data...)
	}

	// As in Prometheus, a response lists at most ten annotations of each kind.
	warnings, infos := r.warnings.AsStrings(query, 10, 10)
	b = appendAnnotations(b, "warnings", warnings)
	b = appendAnnotations(b, "infos", infos)
	return append(b, '}'), nil
}

func appendAnnotations(b []byte, name string, notes []string) []byte {
	if len(notes) == 0 {
		return b
	}
	return appendList(fmt.Appendf(b, ",%q:", name), notes, appendString)
}

var errTruncated = errors.New("results truncated due to limit")

// Bounds of query timestamps. A float64 represents every millisecond between them exactly.
var (
	minTime = time.UnixMilli(-1 << 53).UTC()
	maxTime = time.UnixMilli(1 << 53).UTC()
)

// parseTime parses Unix seconds or RFC 3339. Numbers out of range and Prometheus' own minimum and
// maximum timestamps are clamped to minTime and maxTime.
func parseTime(s string) (time.Time, error) {
	if f, err := strconv.ParseFloat(s, 64); err == nil && !math.IsNaN(f) {
		return time.UnixMilli(int64(math.Round(min(max(f*1000, -1<<53), 1<<53)))).UTC(), nil
	}
	switch s {
	case "-292273086-05-16T16:47:06Z":
		return minTime, nil
	case "292277025-08-18T07:12:54.999999999Z":
		return maxTime, nil
	}
	t, err := time.Parse(time.RFC3339Nano, s)
	if err != nil {
		return t, fmt.Errorf("cannot parse %q to a valid timestamp", s)
	}
	return t, nil
}

// parseDuration parses seconds or a Prometheus duration such as 1h30m.
func parseDuration(s string) (time.Duration, error) {
	if f, err := strconv.ParseFloat(s, 64); err == nil {
		if ns := f * float64(time.Second); math.Abs(ns) < math.MaxInt64 { // false for NaN
			return time.Duration(ns), nil
		}
		return 0, fmt.Errorf("cannot parse %q to a valid duration. It overflows int64", s)
	}
	d, err := model.ParseDuration(s)
	if err != nil {
		return 0, fmt.Errorf("cannot parse %q to a valid duration", s)
	}
	return time.Duration(d), nil
}

// param parses the named parameter, or returns fallback if it is absent.
func param[T any](r *http.Request, name string, parse func(string) (T, error), fallback T) (T, error) {
	s := r.FormValue(name)
	if s == "" {
		return fallback, nil
	}
	v, err := parse(s)
	if err != nil {
		return v, badParam(name, err)
	}
	return v, nil
}

// rangeParams parses the optional start and end parameters to milliseconds.
func rangeParams(r *http.Request) (start, end int64, err error) {
	from, startErr := param(r, "start", parseTime, minTime)
	to, endErr := param(r, "end", parseTime, maxTime)
	return from.UnixMilli(), to.UnixMilli(), cmp.Or(startErr, endErr)
}

// limitParam parses the limit parameter; 0 means unlimited.
func limitParam(r *http.Request) (int, error) {
	n, err := param(r, "limit", strconv.Atoi, 0)
	if n < 0 {
		return 0, badParam("limit", errors.New("limit must be non-negative"))
	}
	return n, err
}

func allMatch[T any](s []T, is func(T) bool) bool {
	return !slices.ContainsFunc(s, func(v T) bool { return !is(v) })
}
