package rpc

import (
	"context"
	"errors"
	"net"
	"testing"
	"time"

	"github.com/benchfs/benchfs/transport"
	"github.com/benchfs/benchfs/transport/tcp"
)

func TestOverloadDelay(t *testing.T) {
	// The kernel accepts connections for a listener whose process never does.
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	_, stalled := tcp.New(tcp.Config{HandshakeTimeout: time.Second}).Dial(t.Context(), l.Addr().String())
	if !errors.Is(stalled, transport.ErrSlowHandshake) || !isTimeout(stalled) {
		t.Fatalf("the dial returned %v, want a timeout of the handshake", stalled)
	}

	var d overloadDetector
	now := time.Now()
	for i, step := range []struct {
		after time.Duration
		addr  string
		err   error
		want  time.Duration
	}{
		{0, "a", stalled, 0},
		{0, "b", stalled, 0},
		{0, "b", stalled, 0}, // several connections to a frozen peer count once
		{0, "dead", context.DeadlineExceeded, 0},
		{0, "c", stalled, dialTimeout},
		{0, "d", transport.ErrBusy, 2 * dialTimeout},
		{0, "a", nil, 0},
		{0, "d", stalled, dialTimeout},
		{time.Hour, "d", stalled, 0},
	} {
		now = now.Add(step.after)
		if got := d.recordDial(now, step.addr, dialTimeout, step.err); got != step.want {
			t.Errorf("step %d: the delay is %v, want %v", i, got, step.want)
		}
	}
}
