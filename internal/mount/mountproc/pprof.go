package mountproc

import (
	"cmp"
	"fmt"
	"net/http"
	"sync"

	"github.com/benchfs/benchfs/internal/base/profiling"
)

// servePprof serves this process's profiles on a socket that only its user can open. A job's mount always does, since
// it cannot be restarted with an option once it turns out to be slow.
func (p *Process) servePprof() (stop func(), _ error) {
	dir := cmp.Or(p.PprofDir, p.ControlDir)
	if dir == "" {
		return func() {}, nil
	}
	l, err := listenPrivately(dir, "pprof.socket")
	if err != nil {
		return nil, fmt.Errorf("serve profiles in %s: %w", dir, err)
	}
	mux := http.NewServeMux()
	profiling.Register(mux)
	server := &http.Server{Handler: mux}
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(l) }) // the mount does not depend on it
	return func() {
		_ = server.Close()
		serving.Wait()
	}, nil
}
