package storeproc

import (
	"context"
	"errors"
	"os/exec"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/zap"
)

// The store's admission control should leave no request that reaches the limit, so tail stands in for a
// store with a leak: it buffers an endless line.
func TestMemoryLimit(t *testing.T) {
	s := NewSupervisor(Config{
		Command: func() *exec.Cmd { return exec.Command("sh", "-ec", "ulimit -v 2000000; exec tail /dev/zero") },
		Wanted:  func() bool { return true }, Spec: func() Spec { return Spec{MemoryBytes: 32 << 20} },
		Registry: prometheus.NewRegistry(), Log: zap.NewNop(),
	})
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	stopped := make(chan error)
	go func() { stopped <- s.Run(ctx) }()
	defer func() {
		cancel()
		<-stopped
	}()
	for st := s.loadState(); st.failure == nil; st = s.loadState() {
		select {
		case <-st.changed:
		case <-ctx.Done():
			t.Fatal("the child is still running")
		}
	}
	if err := s.Err(); !errors.Is(err, errMemoryLimit) || !errors.Is(err, ErrUnavailable) {
		t.Errorf("Err() = %v, want the memory limit", err)
	}
}
