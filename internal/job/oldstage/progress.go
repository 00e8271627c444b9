package oldstage

import (
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/benchfs/benchfs/client"
	"github.com/benchfs/benchfs/internal/job/filetree"
)

const (
	progressInterval  = 100 * time.Millisecond
	maxFailuresListed = 10
)

// tally collects the progress and failures of a transfer.
type tally struct {
	onFailure func(entry, error) // may be nil

	mu          sync.Mutex // guards the fields below
	progress    Progress
	failures    []string // the first maxFailuresListed
	unavailable bool     // some failure matches client.ErrUnavailable
}

func (t *tally) update(f func(*Progress)) {
	t.mu.Lock()
	defer t.mu.Unlock()
	f(&t.progress)
}

func (t *tally) get() (now Progress) {
	t.update(func(p *Progress) { now = *p })
	return now
}

func (t *tally) addBytes(n int64, skipped bool) {
	t.update(func(p *Progress) {
		if p.Bytes += n; skipped {
			p.SkippedBytes += n
		}
	})
}

func (t *tally) addFile(o outcome) {
	t.update(func(p *Progress) {
		if p.Files++; o.Skipped {
			p.SkippedFiles++
		}
		if o.Unverified {
			p.Unverified++
		}
	})
}

func (t *tally) fail(e entry, err error) {
	if t.onFailure != nil {
		t.onFailure(e, err)
	}
	t.update(func(p *Progress) {
		t.unavailable = t.unavailable || errors.Is(err, client.ErrUnavailable)
		if p.Failed++; p.Failed <= maxFailuresListed {
			t.failures = append(t.failures, filetree.Quote(e.path())+": "+describeError(err))
		}
	})
}

// unavailableError is a message that matches [client.ErrUnavailable].
type unavailableError string

func (e unavailableError) Error() string { return string(e) }
func (unavailableError) Unwrap() error   { return client.ErrUnavailable }

// err lists the first failures, or returns nil.
func (t *tally) err() error {
	err := t.listFailures()
	if err != nil && t.unavailable {
		return unavailableError(err.Error())
	}
	return err
}

func (t *tally) listFailures() error {
	switch failed := t.get().Failed; {
	case failed == 0:
		return nil
	case failed == 1:
		return errors.New(t.failures[0])
	case failed > maxFailuresListed:
		return fmt.Errorf("%d failures, including:\n  %s", failed, strings.Join(t.failures, "\n  "))
	default:
		return fmt.Errorf("%d failures:\n  %s", failed, strings.Join(t.failures, "\n  "))
	}
}

// startReports calls report, which may be nil, periodically and a last time from stop.
func (t *tally) startReports(report func(Progress)) (stop func()) {
	if report == nil {
		return func() {}
	}
	done := make(chan struct{})
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			select {
			case <-done:
				return
			case <-time.After(progressInterval):
				report(t.get())
			}
		}
	})
	return func() {
		close(done)
		wg.Wait()
		report(t.get())
	}
}
