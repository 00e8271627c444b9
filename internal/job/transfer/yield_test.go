package transfer

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/job/store"
	"github.com/benchfs/benchfs/internal/model/cutmeta"
)

func TestYieldSuspendsReadsForItsDuration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		x := &executor{openCut: func(cutmeta.File) cutReader { return newDenseFile(1) }}
		start := time.Now()
		Yield(t.Context(), []Worker{&remoteWorker{executor: x}}, time.Second)
		synctest.Wait()

		var waited time.Duration
		err := x.openRange(cutRange{}).Read(t.Context(), &store.Entry{}, store.Span{Len: 1}, func(int64, []byte) error {
			waited = time.Since(start)
			return nil
		})
		if err != nil || waited != time.Second {
			t.Errorf("the read came after %v, with error %v; want 1s", waited, err)
		}
	})
}
