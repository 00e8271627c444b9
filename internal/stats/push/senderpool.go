package push

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/golang/snappy"
	"github.com/prometheus/prometheus/prompb"
	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/stats/remotewrite"
)

// SenderPool runs one goroutine per destination. It is not safe for concurrent use.
type SenderPool struct {
	running map[string]context.CancelFunc // by URL
	wg      sync.WaitGroup
}

// Set starts send for each new URL, and cancels the senders of all that are not listed.
func (q *SenderPool) Set(urls []string, send func(ctx context.Context, url string)) {
	next := map[string]context.CancelFunc{}
	for url, stop := range q.running {
		if slices.Contains(urls, url) {
			next[url] = stop
		} else {
			stop()
		}
	}
	for _, url := range urls {
		if next[url] == nil {
			ctx, cancel := context.WithCancel(context.Background())
			next[url] = cancel
			q.wg.Go(func() { send(ctx, url) })
		}
	}
	q.running = next
}

// Stop cancels all senders and waits for them.
func (q *SenderPool) Stop() {
	q.Set(nil, nil)
	q.wg.Wait()
}

// sendLoop delivers batches to store in order until ctx is done.
func (p *Pusher) sendLoop(ctx context.Context, store string) {
	log := p.log.With(zap.String("addr", store))
	send := Sender{Client: p.cfg.Client, Log: log}
	for {
		n, body, err := p.spool.next(ctx, store)
		if ctx.Err() != nil {
			return
		}
		code := "corrupt"
		if err == nil {
			err = p.deliver(ctx, &send, store, body)
			code = "refused"
		}
		switch {
		case ctx.Err() != nil:
			return
		case err == nil:
			code = "stored"
		default:
			log.Warn("metrics batch is corrupt or was rejected by the store; dropping it",
				zap.String("code", code), zap.Error(err))
		}
		p.batches.WithLabelValues(code).Inc()
		if err := p.spool.ack(store, n); err != nil {
			log.Warn("cannot save spool cursors; some metrics may be resent after a restart", zap.Error(err))
		}
	}
}

// deliver sends a spooled batch. The spool always holds version 2.0, so that it stays valid when the
// kind of store changes.
func (p *Pusher) deliver(ctx context.Context, send *Sender, store string, body []byte) error {
	if !p.cfg.V1 {
		return send.Deliver(ctx, Message{URL: store, Body: body, V2: true, Scope: scopeFor(p.cfg.URLs(), store)})
	}
	var batch remotewrite.Batch
	plain, err := snappy.Decode(nil, body)
	if err != nil {
		return err
	} else if err := batch.AddRequest(plain); err != nil {
		return err
	}
	for _, part := range batch.Bodies() {
		err = errors.Join(err, send.Deliver(ctx, Message{URL: store, Body: part}))
	}
	return err
}

// scopeFor returns the scope of batches sent to store. The first of stores is the primary.
func scopeFor(stores []string, store string) Scope {
	if len(stores) > 0 && stores[0] == store {
		return ScopePrimary
	}
	return ScopeReplica
}

// onceTimeout bounds [Pusher.SendOnce].
const onceTimeout = 5 * time.Second

// SendOnce makes one attempt to write series to each of urls, of which the first is the primary. It
// bypasses the spool: use it for samples that would be misleading if they arrived late.
func (p *Pusher) SendOnce(ctx context.Context, urls []string, series []prompb.TimeSeries) {
	plain, err := (&prompb.WriteRequest{Timeseries: series}).Marshal()
	if err != nil {
		p.log.Error("cannot encode metrics; skipping this push", zap.Error(err))
		return
	}
	ctx, cancel := context.WithTimeout(ctx, onceTimeout)
	defer cancel()
	body := snappy.Encode(nil, plain)
	sender := Sender{Client: p.cfg.Client, Log: p.log}
	var wg sync.WaitGroup
	for _, url := range urls {
		scope := scopeFor(urls, url)
		if p.cfg.V1 {
			scope = ScopeDefault
		}
		wg.Go(func() {
			if _, err := sender.Send(ctx, Message{URL: url, Body: body, Scope: scope}); err != nil {
				p.log.Debug("samples not delivered", zap.String("addr", url), zap.Error(err))
			}
		})
	}
	wg.Wait()
}
