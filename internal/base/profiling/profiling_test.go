package profiling

import (
	"bytes"
	"compress/gzip"
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"runtime"
	"sync"
	"testing"
	"time"
)

// contend takes turns on mu with its other callers until ctx is canceled, and calls started after its first turn.
// A turn is longer than the millisecond after which sync.Mutex serves its waiters in order, so with three or more
// callers the queue of waiters never empties.
func contend(ctx context.Context, mu *sync.Mutex, started func()) {
	started = sync.OnceFunc(started)
	defer started()
	for ctx.Err() == nil {
		mu.Lock()
		time.Sleep(2 * time.Millisecond)
		mu.Unlock()
		started()
	}
}

// A user asks for a profile when the trouble has already begun, so the lock is contended before the requests too.
func TestWaitsAreSampledOnRequest(t *testing.T) {
	mux := http.NewServeMux()
	Register(mux)

	var mu sync.Mutex
	var load, started, requests sync.WaitGroup
	t.Cleanup(load.Wait)
	for range 4 {
		started.Add(1)
		load.Go(func() { contend(t.Context(), &mu, started.Done) })
	}
	started.Wait()

	for _, name := range []string{"mutex", "block"} {
		requests.Go(func() {
			for range 10 { // a starved process may have no sample in one second
				w := httptest.NewRecorder()
				mux.ServeHTTP(w, httptest.NewRequest("GET", "/debug/pprof/"+name+"?seconds=1", nil))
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
	if runtime.SetMutexProfileFraction(-1) != idleMutexFraction {
		t.Error("sampling continues after the requests")
	}
}
