package volume

import (
	"syscall"
	"testing"
	"testing/synctest"

	"github.com/benchfs/benchfs/internal/model/command"
)

// The leader of this test has no handler for the lookup with which the check begins.
func TestUnverifiableWritesCountAsLost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		v, s := dialWithReportResult(t, syscall.ESTALE, nil)
		v.Usage.Mount.Store(true)
		v.current.Store(s)
		s.Start()
		w := addWriter(s)
		m := w.tryBegin(&command.AcquireWrite{End: 1}, nil)
		m.record(0, 1, false)
		m.end(nil)
		s.Queue.Add(w)
		_ = v.Sync(t.Context()) // discovers the expiry
		if w.isClean() || !s.Ended() {
			t.Fatal("the session has not expired with unreported writes")
		}
		if err := v.awaitLossTasks(t.Context(), v.Cluster.Timeout); err != nil || v.Losses.Err() == nil {
			t.Errorf("awaitLossTasks = %v with losses %v, want a loss", err, v.Losses.Err())
		}
	})
}
