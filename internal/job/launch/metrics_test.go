package launch

import (
	"context"
	"errors"
	"log"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/job/drain/round"
)

func TestFailedMeasurementWithdrawsSizes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var output strings.Builder
		b := &background{g: &group{log: log.New(&output, "", 0)}}
		b.sizes.Store(&[]round.Size{{Files: 1}})
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()

		b.keepMeasuring(ctx, func(context.Context) ([]round.Size, time.Duration, error) {
			return nil, 0, errors.New("no leader")
		})
		if b.sizes.Load() != nil || strings.Count(output.String(), "no leader") != 1 {
			t.Errorf("the sizes are %v and the output is %q, want no sizes and one message", b.sizes.Load(), &output)
		}
	})
}
