package route

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

func TestClassifyError(t *testing.T) {
	tests := []struct {
		name string
		err  error
		want Class
	}{
		{"errno", wire.Fail(syscall.ENOENT), Final},
		{"not leader", wire.NotLeader("a:1"), Redirect},
		{"busy", wire.Busy("full"), Busy},
		{"corrupt", wire.IOError("sector 3"), Final},
		{"refused", fmt.Errorf("dial: %w", rpc.ErrUnavailable), Unreachable},
		{"connection lost", fmt.Errorf("call: %w", rpc.ErrUnknown), Unreachable},
		{"context", context.Canceled, Final},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			if got := Classify(tt.err); got != tt.want {
				t.Errorf("Classify(%v) = %d, want %d", tt.err, got, tt.want)
			}
		})
	}
}

func TestRetryTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start, cause := time.Now(), errors.New("no route")
		r := NewRetry(10 * time.Second)
		var err error
		pauses := 0
		for ; err == nil; pauses++ {
			err = r.Wait(t.Context(), cause)
		}
		if !errors.Is(err, ErrUnavailable) || !errors.Is(err, cause) || !errors.Is(err, syscall.EIO) {
			t.Errorf("error %v, want it to match ErrUnavailable, EIO and the cause", err)
		}
		if took := time.Since(start); took > 10*time.Second || took < 9*time.Second {
			t.Errorf("timed out after %v, want 10 s", took)
		}
		if pauses < 20 || pauses > 80 {
			t.Errorf("%d attempts in 10 s", pauses)
		}
	})
}

func TestRetryCancellation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		r := NewRetry(Forever)
		var err error
		for err == nil {
			err = r.Wait(ctx, syscall.EAGAIN)
		}
		if !errors.Is(err, context.DeadlineExceeded) {
			t.Errorf("error %v, want context.DeadlineExceeded", err)
		}
	})
}

// TestRedirectsDoNotSpin simulates two nodes that redirect to each other.
func TestRedirectsDoNotSpin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := NewRetry(5 * time.Second)
		hops := 0
		for r.FollowRedirect(t.Context(), syscall.EAGAIN) == nil {
			hops++
		}
		if hops > 200 {
			t.Errorf("%d redirects followed in 5 s", hops)
		}
	})
}
