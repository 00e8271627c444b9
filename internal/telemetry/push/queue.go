package push

import (
	"context"
	"slices"
	"sync"

	"go.uber.org/zap"
)

// queues sends to each store what it wants.
type queues struct {
	pusher  *Pusher
	running map[string]func() // what stops it, by store
	wait    sync.WaitGroup
}

// follow makes the given stores those that are sent to.
func (q *queues) follow(stores []string) {
	q.pusher.spool.follow(stores)
	for store, stop := range q.running {
		if !slices.Contains(stores, store) {
			stop()
			delete(q.running, store)
		}
	}
	for _, store := range stores {
		if q.running[store] == nil {
			ctx, cancel := context.WithCancel(context.Background())
			q.running[store] = cancel
			q.wait.Go(func() { q.pusher.serve(ctx, store) })
		}
	}
}

func (q *queues) stop() {
	for _, stop := range q.running {
		stop()
	}
	q.wait.Wait()
}

// serve sends a store its batches, one after the other, until ctx ends.
func (p *Pusher) serve(ctx context.Context, store string) {
	log := p.log.With(zap.String("addr", store))
	send := Sender{Client: p.cfg.Client, Log: log}
	for {
		n, body, err := p.spool.get(ctx, store)
		if ctx.Err() != nil {
			return
		}
		code := "damaged"
		if err == nil {
			err = send.Deliver(ctx, Message{URL: store, Body: body, V2: true, Scope: scope(p.cfg.URLs(), store)})
			code = "refused"
		}
		switch {
		case ctx.Err() != nil:
			return
		case err == nil:
			code = "stored"
		default:
			log.Warn("metrics given up", zap.String("code", code), zap.Error(err))
		}
		p.batches.WithLabelValues(code).Inc()
		if err := p.spool.done(store, n); err != nil {
			log.Warn("progress not saved, some metrics may be sent twice", zap.Error(err))
		}
	}
}

// scope returns how a batch is marked for one of the stores, all of which get it.
func scope(stores []string, store string) Scope {
	if len(stores) > 0 && stores[0] == store {
		return First
	}
	return Copy
}
