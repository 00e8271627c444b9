package store

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"strconv"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql"
	"github.com/prometheus/prometheus/util/annotations"
)

// answer answers one path of the API that is asked with GET or with a POSTed form.
type answer func(r *http.Request) (*reply, error)

// reply is what goes into the answer's envelope.
type reply struct {
	data     any // an appender of JSON, or what encoding/json takes
	warnings annotations.Annotations
	close    func() // called once data was written; may be nil
}

// jsonAppender is data that writes itself, because encoding/json would be slow or cannot. It stops early once b is longer than limit,
// so that an answer nobody gets takes no more memory.
type jsonAppender interface {
	appendJSON(b []byte, limit int) []byte
}

// apiError is an error with its class in the API.
type apiError struct {
	code  int
	class string
	err   error
}

func (e *apiError) Error() string { return e.err.Error() }
func (e *apiError) Unwrap() error { return e.err }

func badData(err error) error { return &apiError{http.StatusBadRequest, "bad_data", err} }

func badParam(name string, err error) error {
	return badData(fmt.Errorf("invalid parameter %q: %w", name, err))
}

// statusClientClosed is what nginx and Prometheus log when nobody waits for the answer any more.
const statusClientClosed = 499

// classify gives an error of the query engine or of the database its class.
func classify(err error) *apiError {
	var known *apiError
	var canceled promql.ErrQueryCanceled
	var timeout promql.ErrQueryTimeout
	var broken promql.ErrStorage
	switch {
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

// answers returns the handler that gives an answer, unless that is too long.
func (s *Store) answers(a answer) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { a.serve(w, r, s.cfg.MaxResponseBytes) })
}

func (a answer) serve(w http.ResponseWriter, r *http.Request, limit int) {
	w.Header().Set("Content-Type", "application/json")
	if err := r.ParseForm(); err != nil {
		writeError(w, badData(fmt.Errorf("read the form: %w", err)))
		return
	}
	rep, err := a(r)
	if err != nil {
		writeError(w, err)
		return
	}
	if rep.close != nil {
		defer rep.close()
	}
	body, err := rep.encode(r.FormValue("query"), limit)
	if err == nil && len(body) > limit {
		writeError(w, &apiError{http.StatusUnprocessableEntity, "execution", fmt.Errorf("the answer has more than %d bytes: ask for fewer series, or for fewer steps", limit)})
		return
	} else if err != nil {
		writeError(w, &apiError{http.StatusInternalServerError, "internal", err})
		return
	}
	w.Write(body) // the client is gone
}

func writeError(w http.ResponseWriter, err error) {
	e := classify(err)
	body, err := json.Marshal(map[string]string{"status": "error", "errorType": e.class, "error": e.err.Error()})
	if err != nil {
		body = nil // cannot be: these are strings
	}
	w.WriteHeader(e.code)
	w.Write(body) // the client is gone
}

func (r *reply) encode(query string, limit int) (b []byte, err error) {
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
	warnings, infos := r.warnings.AsStrings(query, 10, 10)
	b = appendNotes(b, "warnings", warnings)
	b = appendNotes(b, "infos", infos)
	return append(b, '}'), nil
}

func appendNotes(b []byte, name string, notes []string) []byte {
	if len(notes) == 0 {
		return b
	}
	b = append(append(append(b, ',', '"'), name...), '"', ':', '[')
	for i, note := range notes {
		if i > 0 {
			b = append(b, ',')
		}
		b = appendString(b, note)
	}
	return append(b, ']')
}

var errTruncated = errors.New("results truncated due to limit")

// The earliest and the latest time that a question can name. In milliseconds a float64 holds them exactly.
var (
	minTime = time.UnixMilli(-1 << 53).UTC()
	maxTime = time.UnixMilli(1 << 53).UTC()
)

// parseTime parses seconds since 1970 or RFC 3339. What lies beyond the limits, as Prometheus' own do, is cut to them.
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

// parseDuration parses seconds or Prometheus' notation, as in 1h30m.
func parseDuration(s string) (time.Duration, error) {
	if f, err := strconv.ParseFloat(s, 64); err == nil {
		if ns := f * float64(time.Second); math.Abs(ns) < math.MaxInt64 { // and not NaN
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

// timeParam returns the time in parameter name, or the given one when there is none.
func timeParam(r *http.Request, name string, otherwise time.Time) (time.Time, error) {
	s := r.FormValue(name)
	if s == "" {
		return otherwise, nil
	}
	t, err := parseTime(s)
	if err != nil {
		return t, badParam(name, err)
	}
	return t, nil
}

// limitParam returns parameter limit; 0 means none.
func limitParam(r *http.Request) (int, error) {
	s := r.FormValue("limit")
	if s == "" {
		return 0, nil
	}
	n, err := strconv.Atoi(s)
	if err == nil && n < 0 {
		err = errors.New("limit must be non-negative")
	}
	if err != nil {
		return 0, badParam("limit", err)
	}
	return n, nil
}

// selectors returns the sets of matchers in the parameters match[].
func (s *Store) selectors(r *http.Request) ([][]*labels.Matcher, error) {
	sets, err := s.parser.ParseMetricSelectors(r.Form["match[]"])
	if err != nil {
		return nil, badParam("match[]", err)
	}
	for _, set := range sets {
		if all(set, func(m *labels.Matcher) bool { return m.Matches("") }) {
			return nil, badParam("match[]", errors.New("match[] must contain at least one non-empty matcher"))
		}
	}
	return sets, nil
}

func all[T any](s []T, is func(T) bool) bool {
	for _, v := range s {
		if !is(v) {
			return false
		}
	}
	return true
}
