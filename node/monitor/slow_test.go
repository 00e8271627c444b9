package monitor

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/benchfs/benchfs/internal/metrics/access"
	"github.com/benchfs/benchfs/internal/stats/zones"
)

func TestSlowRequestsHideNames(t *testing.T) {
	m := &Monitor{cfg: Config{Zones: zones.New(1)}}
	origin := func() zones.Origin { return zones.Origin{Job: "secret"} }
	m.cfg.Zones.RecordSlow("Read", "peer", &zones.Request{}, &zones.PhaseTimes{}, zones.Retries{}, origin)
	plain := httptest.NewRequest(http.MethodGet, "/", nil)
	for _, r := range []*http.Request{plain, access.AllowNames(plain)} {
		w := httptest.NewRecorder()
		m.serveLocalSlow(w, r)
		if strings.Contains(w.Body.String(), "secret") != (r != plain) {
			t.Errorf("names allowed: %v, response: %s", r != plain, w.Body)
		}
	}
}
