package profiling

import (
	"bytes"
	"compress/gzip"
	"context"
	"io"
	"net/http/httptest"
	"runtime"
	"sync"
	"testing"
	"time"
)

func contend(ctx context.Context, mu *sync.Mutex) {
	for ctx.Err() == nil {
		mu.Lock()
		time.Sleep(100 * time.Microsecond)
		mu.Unlock()
	}
}

func TestWaitsAreSampledOnRequest(t *testing.T) {
	var mu sync.Mutex
	var load, requests sync.WaitGroup
	t.Cleanup(load.Wait)
	for range 3 {
		load.Go(func() { contend(t.Context(), &mu) })
	}
	for _, name := range []string{"mutex", "block"} {
		requests.Go(func() {
			for range 10 { // a starved process may have no sample in one second
				w := httptest.NewRecorder()
				serveNamed(w, httptest.NewRequest("GET", "/debug/pprof/"+name+"?seconds=1", nil))
				r, err := gzip.NewReader(w.Body)
				if err != nil {
					break
				}
				if profile, _ := io.ReadAll(r); bytes.Contains(profile, []byte("profiling.contend")) {
					return
				}
			}
			t.Errorf("the %s profile does not show the contended lock", name)
		})
	}
	requests.Wait()
	if runtime.SetMutexProfileFraction(-1) != 0 {
		t.Error("sampling continues after the requests")
	}
}
