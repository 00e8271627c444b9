package zoneshttp

import (
	"context"
	"encoding/json"
	"net/http"
	"time"

	"github.com/coder/websocket"
	"github.com/coder/websocket/wsjson"

	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

const (
	streamEvery = time.Second
	streamSlow  = 5 * time.Second // a reader that takes longer is let go
)

// stream sends the zones by WebSocket as they change.
func (a *API) stream(w http.ResponseWriter, r *http.Request) {
	c, err := websocket.Accept(w, r, nil)
	if err != nil {
		return // Accept has answered
	}
	defer c.CloseNow()
	ctx := c.CloseRead(r.Context())
	tick := time.NewTicker(streamEvery)
	defer tick.Stop()
	before := zones.Status{}
	for seq := uint64(1); ; seq++ {
		now := a.status()
		send, cancel := context.WithTimeout(ctx, streamSlow)
		err := wsjson.Write(send, c, zones.NewDelta(seq, &before, &now))
		cancel()
		if err != nil {
			return
		}
		before = now
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
	}
}

func (a *API) follow(w http.ResponseWriter, r *http.Request) {
	events, stop := a.Set.Subscribe()
	defer stop()
	w.Header().Set("Content-Type", "text/event-stream")
	out := http.NewResponseController(w)
	for {
		if out.Flush() != nil {
			return
		}
		select {
		case e, ok := <-events:
			if !ok {
				return
			}
			text, _ := json.Marshal(e) // it has nothing that cannot be
			if _, err := w.Write([]byte("data: " + string(text) + "\n\n")); err != nil {
				return
			}
		case <-r.Context().Done():
			return
		}
	}
}
