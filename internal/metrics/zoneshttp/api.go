// Package zoneshttp connects zones to HTTP: it instruments servers and clients, and serves the
// /status/ API. It is separate from package zones so that the client library links no HTTP server.
package zoneshttp

import (
	"cmp"
	"encoding/json"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/prometheus/common/model"

	"github.com/benchfs/benchfs/internal/stats/zones"
)

// API serves the statistics of a [zones.Set] under /status/.
type API struct {
	Set           *zones.Set
	Host, Version string
	DescribePeer  func(addr string) zones.Peer
}

// Handler returns the handler for the /status/ endpoints.
func (a *API) Handler() http.Handler {
	mux := http.NewServeMux()
	mux.HandleFunc("GET /status/json", func(w http.ResponseWriter, _ *http.Request) { WriteJSON(w, a.status()) })
	mux.HandleFunc("GET /status/stream", a.handleStream)
	mux.HandleFunc("GET /status/connections", a.handleConnections)
	mux.HandleFunc("GET /status/control", a.handleControl)
	mux.HandleFunc("POST /status/control", a.handleControl)
	return mux
}

func (a *API) status() zones.Status { return a.Set.Status(a.Host, a.Version, a.DescribePeer) }

// WriteJSON sends v as a JSON response.
func WriteJSON(w http.ResponseWriter, v any) {
	w.Header().Set("Content-Type", "application/json")
	_ = json.NewEncoder(w).Encode(v) // fails only if the client disconnected
}

// handleControl implements the control endpoint of nginx-module-vts, with its parameters and its response, so that
// tools for that work.
func (a *API) handleControl(w http.ResponseWriter, r *http.Request) {
	q := r.URL.Query()
	cmd := q.Get("cmd")
	group := cmp.Or(q.Get("group"), "*")
	zone := cmp.Or(q.Get("zone"), "*")
	// vts addresses these zones as group=kind&zone=name@zone.
	if name, rest, ok := strings.Cut(zone, "@"); ok && (group == zones.Filters || group == zones.Upstreams) {
		group = group + "@" + name
		zone = rest
	}
	kind, _, _ := strings.Cut(group, "@")
	if !slices.Contains([]string{"*", zones.Servers, zones.Upstreams, zones.Filters, zones.Caches}, kind) {
		http.Error(w, "group must be server, upstream, filter, cache or *", http.StatusBadRequest)
		return
	}

	// An absent expire fails to parse and leaves idle at 0, which matches zones regardless of their last use.
	idle, err := model.ParseDuration(q.Get("expire"))
	if q.Get("expire") != "" && err != nil {
		http.Error(w, "expire must be a duration such as 1h", http.StatusBadRequest)
		return
	}

	// Unlike in that module, changes require POST. Access control and the cross-origin check take a GET for
	// harmless, so a reader, or a link on any web page, could otherwise erase the statistics.
	switch {
	case cmd == "status":
		WriteJSON(w, a.status().Select(group, zone))
		return
	case cmd != "reset" && cmd != "delete":
		http.Error(w, "cmd must be status, reset or delete", http.StatusBadRequest)
		return
	case r.Method != http.MethodPost:
		http.Error(w, cmd+" requires POST", http.StatusMethodNotAllowed)
		return
	}
	n := a.Set.Control(cmd, group, zone, time.Duration(idle))
	WriteJSON(w, map[string]any{
		"processingReturn": true, "processingCommandString": cmd, "processingGroupString": group,
		"processingZoneString": zone, "processingCounts": n,
	})
}

// handleConnections serves the open connections and the events following ?after=N. With "Accept:
// text/event-stream" it streams new events instead.
func (a *API) handleConnections(w http.ResponseWriter, r *http.Request) {
	if r.Header.Get("Accept") == "text/event-stream" {
		a.streamEvents(w, r)
		return
	}
	after, _ := strconv.ParseUint(r.URL.Query().Get("after"), 10, 64) // defaults to 0: all events
	WriteJSON(w, a.Set.ConnectionReport(after))
}
