package push

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"strconv"
	"time"

	"go.uber.org/zap"
)

// Scope tells a store who else has a write, or whom a question is for. It is the value of [ScopeHeader].
type Scope string

// ScopeHeader is only set between the parts of BenchFS.
const ScopeHeader = "X-Benchfs-Scope"

// Scopes of a write, and of a question.
const (
	Alone Scope = ""      // nobody else has it: the store passes it on to others
	First Scope = "first" // the sender sees to copies itself; this one goes on to larger systems
	Copy  Scope = "copy"  // another store has it too, and does what is to be done with it
	// Past and PastCopy are Alone and Copy for samples that may be as old as the retention.
	Past     Scope = "past"
	PastCopy Scope = "past-copy"
	Local    Scope = "local" // the question is for this store only
)

// Message is a packed request of remote write, or text to import.
type Message struct {
	URL   string
	Body  []byte
	V2    bool   // remote write 2.0 rather than 1.0
	Text  string // the media type of a Body that is text
	Scope Scope
}

// Sender delivers messages.
type Sender struct {
	Client *http.Client
	Log    *zap.Logger
}

// The pause after the first failure, and the longest.
const (
	firstPause = 50 * time.Millisecond
	maxPause   = 5 * time.Second
)

// ErrRefused is returned for what a store will never take.
var ErrRefused = errors.New("refused")

// ErrDenied is the [ErrRefused] that is about who has sent or where to, and not about the message.
var ErrDenied = fmt.Errorf("%w", ErrRefused)

// Deliver sends m until it is taken. It returns [ErrRefused] when it never will be. [ErrDenied] is not that: an operator can mend it.
func (s *Sender) Deliver(ctx context.Context, m Message) error {
	for pause := firstPause; ; pause = min(2*pause, maxPause) {
		after, err := s.Send(ctx, m)
		denied := errors.Is(err, ErrDenied)
		if err == nil || errors.Is(err, ErrRefused) && !denied || ctx.Err() != nil {
			return err
		}
		if pause == firstPause && denied {
			s.Log.Warn("store denies access, metrics wait", zap.Error(err))
		} else if pause == firstPause {
			s.Log.Info("store not reached, metrics wait", zap.Error(err))
		}
		select {
		case <-time.After(max(min(after, maxPause), pause/2+rand.N(pause))):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// Send sends m once. After an error other than ErrRefused it is to be sent again, not before the returned time.
func (s *Sender) Send(ctx context.Context, m Message) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, m.URL, bytes.NewReader(m.Body))
	if err != nil {
		return 0, errors.Join(ErrDenied, err)
	}
	req.Header = http.Header{
		"Content-Type": {"application/x-protobuf"}, "Content-Encoding": {"snappy"},
		"X-Prometheus-Remote-Write-Version": {"0.1.0"}, "User-Agent": {"benchfs"},
	}
	if m.V2 {
		req.Header.Set("Content-Type", "application/x-protobuf;proto=io.prometheus.write.v2.Request")
		req.Header.Set("X-Prometheus-Remote-Write-Version", "2.0.0")
	}
	if m.Text != "" {
		req.Header = http.Header{"Content-Type": {m.Text}, "User-Agent": {"benchfs"}}
	}
	if m.Scope != Alone {
		req.Header.Set(ScopeHeader, string(m.Scope))
	}
	resp, err := cmp.Or(s.Client, http.DefaultClient).Do(req)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close() // it was only read
	text, _ := io.ReadAll(io.LimitReader(resp.Body, 1024))
	switch {
	case resp.Request != nil && resp.Request.Method != http.MethodPost: // after 301, 302 or 303 the body is not sent again
		return 0, fmt.Errorf("%w: redirected to %s%s", ErrDenied, resp.Request.URL.Host, resp.Request.URL.Path)
	case resp.StatusCode/100 == 2:
		return 0, nil
	case resp.StatusCode/100 == 5, resp.StatusCode == http.StatusTooManyRequests:
		seconds, _ := strconv.Atoi(resp.Header.Get("Retry-After"))
		return time.Duration(seconds) * time.Second, fmt.Errorf("%s: %s", resp.Status, bytes.TrimSpace(text))
	case resp.StatusCode/100 == 3, resp.StatusCode >= http.StatusUnauthorized && resp.StatusCode <= http.StatusRequestTimeout,
		!resp.ProtoAtLeast(1, 1): // so a server with TLS answers 400 to plain HTTP
		return 0, fmt.Errorf("%w: %s: %s", ErrDenied, resp.Status, bytes.TrimSpace(text))
	}
	return 0, fmt.Errorf("%w: %s: %s", ErrRefused, resp.Status, bytes.TrimSpace(text))
}
