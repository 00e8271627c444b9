// Package profiling serves the profiles of this process to 'go tool pprof'.
package profiling

import (
	"math"
	"net/http"
	"net/http/pprof"
	"path"
	"runtime"
	"sync"
	"time"
)

// The runtime scales the samples, so these rates affect only precision and overhead.
const (
	mutexFraction = 5
	blockRate     = 10 * time.Microsecond
)

// idleMutexFraction applies between requests, and takes practically no samples. It must not be 0. With 0, the runtime
// does not note when a goroutine starts to wait, and a waiter without that time erases the time of the next one
// (semaRoot.dequeue in Go 1.27). The mutex profile would then omit the worst locks, whose queues have not emptied since
// before the request. Noting the time costs under 0.1 µs for each wait that blocks.
const idleMutexFraction = math.MaxInt32

// Register adds /debug/pprof/ to mux, and prepares the process for the mutex profile.
func Register(mux *http.ServeMux) {
	addRecorders(0) // sets the rates for the time before the first request
	mux.HandleFunc("GET /debug/pprof/", serveNamed)
	mux.HandleFunc("GET /debug/pprof/profile", pprof.Profile)
}

// serveNamed samples waits only while a request for them lasts, since that slows every lock and channel that blocks.
func serveNamed(w http.ResponseWriter, r *http.Request) {
	if name := path.Base(r.URL.Path); name == "mutex" || name == "block" {
		if r.FormValue("seconds") == "" {
			http.Error(w, "waits are recorded only on request; use ?seconds=10", http.StatusBadRequest)
			return
		}
		addRecorders(1)
		defer addRecorders(-1)
	}
	pprof.Index(w, r)
}

// recorders counts the requests that need sampling. It is global because the runtime's rates are.
var recorders struct {
	sync.Mutex
	count int
}

func addRecorders(n int) {
	recorders.Lock()
	defer recorders.Unlock()
	recorders.count += n
	if recorders.count > 0 {
		runtime.SetMutexProfileFraction(mutexFraction)
		runtime.SetBlockProfileRate(int(blockRate))
	} else {
		runtime.SetMutexProfileFraction(idleMutexFraction)
		runtime.SetBlockProfileRate(0)
	}
}
