// Package zoneshttp connects zones to HTTP: it instruments servers and clients, and serves the
// /status/ API. It is separate from package zones so that the client library links no HTTP server.
package zoneshttp

import (
	"encoding/json"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/common/model"

	"github.com/benchfs/benchfs/internal/telemetry/zones"
)

// API answers questions about a set below /status/.
type API struct {
	Set           *zones.Set
	Host, Version string
	Describe      func(addr string) zones.Peer
	// MayChange reports whether whoever sent a request may reset and delete zones.
	MayChange func(*http.Request) bool
}

// Handler returns the API.
func (a *API) Handler() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /status/json", func(w http.ResponseWriter, _ *http.Request) { reply(w, a.status()) })
	mux.HandleFunc("GET /status/stream", a.stream)
	mux.HandleFunc("GET /status/connections", a.connections)
	mux.HandleFunc("GET /status/slow", a.slow)
	mux.HandleFunc("GET /status/control", a.control)
	mux.HandleFunc("POST /status/control", a.control)
	return mux
}

func (a *API) status() zones.Status { return a.Set.Status(a.Host, a.Version, a.Describe) }

func reply(w http.ResponseWriter, v any) {
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(v) // the asker is gone when this fails
}

// control answers as nginx-module-vts does.
func (a *API) control(w http.ResponseWriter, r *http.Request) {
	q := r.URL.Query()
	cmd, group, zone := q.Get("cmd"), q.Get("group"), q.Get("zone")
	if group == "" {
		group = "*"
	}
	if zone == "" {
		zone = "*"
	}
	if name, rest, ok := strings.Cut(zone, "@"); ok && (group == zones.Filters || group == zones.Upstreams) { // as that module names them
		group, zone = group+"@"+name, rest
	}
	if kind, _, _ := strings.Cut(group, "@"); !slices.Contains([]string{"*", zones.Servers, zones.Upstreams, zones.Filters, zones.Caches}, kind) {
		http.Error(w, "group is server, upstream, filter, cache or *", http.StatusBadRequest)
		return
	}
	idle, err := model.ParseDuration(q.Get("expire"))
	if q.Get("expire") != "" && err != nil {
		http.Error(w, "expire is a time such as 1h", http.StatusBadRequest)
		return
	}
	switch {
	case cmd == "status":
		reply(w, a.status().Select(group, zone))
		return
	case cmd != "reset" && cmd != "delete":
		http.Error(w, "cmd is status, reset or delete", http.StatusBadRequest)
		return
	case r.Method != http.MethodPost:
		http.Error(w, cmd+" changes something: send it by POST", http.StatusMethodNotAllowed)
		return
	case a.MayChange != nil && !a.MayChange(r):
		http.Error(w, cmd+" is for administrators", http.StatusForbidden)
		return
	}
	n := a.Set.Control(cmd, group, zone, time.Duration(idle))
	reply(w, map[string]any{"processingReturn": true, "processingCommandString": cmd, "processingGroupString": group, "processingZoneString": zone, "processingCounts": n})
}

// slow answers with the last slow requests, the newest first.
func (a *API) slow(w http.ResponseWriter, _ *http.Request) {
	reply(w, a.Set.SlowReport(a.Host))
}

// connections tells what is open and what happened behind the event ?after=N, or with "Accept: text/event-stream" each event as it happens.
func (a *API) connections(w http.ResponseWriter, r *http.Request) {
	if r.Header.Get("Accept") == "text/event-stream" {
		a.follow(w, r)
		return
	}
	after, _ := strconv.ParseUint(r.URL.Query().Get("after"), 10, 64) // without one all of them
	reply(w, a.Set.ConnectionReport(after))
}
