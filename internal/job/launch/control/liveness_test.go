package control

import (
	"context"
	"io"
	"net"
	"os"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/test/support/treetest"
)

func TestAgentServesOnlyItsCurrentCoordinator(t *testing.T) {
	w := NewWatch(LivenessPort{ID: "old"})
	if !w.Serves("old") || w.Serves("new") {
		t.Error("the agent must serve only its first coordinator")
	}

	w.setVacant(true)
	_, err := w.Admit(LivenessPort{ID: "new"})
	treetest.Must(t, err)
	if w.Serves("old") || !w.Serves("new") {
		t.Error("after a takeover, the agent must serve only the successor")
	}
}

func TestAgentTellsOutageFromEnd(t *testing.T) {
	const timeout, never = 10 * time.Minute, time.Hour
	refused, silent := error(syscall.ECONNREFUSED), os.ErrDeadlineExceeded
	for name, row := range map[string]struct {
		first, then error // of dials before and after five minutes
		pings       bool
		want        time.Duration
	}{
		"killed":                 {nil, refused, false, 5 * time.Minute},
		"killed with the agent":  {refused, refused, false, 0},
		"ended during an outage": {silent, refused, false, 5 * time.Minute},
		"powered off":            {nil, silent, false, 5*time.Minute + timeout},
		"outage":                 {silent, nil, false, never},
		"suspended":              {nil, nil, false, never},
		"firewall rejects":       {refused, refused, true, never},
		"firewall drops":         {silent, silent, true, never},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), never)
			defer cancel()
			start, w := time.Now(), NewWatch(LivenessPort{ID: "a"})
			w.dial = func(context.Context, LivenessPort) (net.Conn, error) {
				conn, _ := net.Pipe()
				_ = conn.SetDeadline(time.Now().Add(time.Minute))
				if time.Since(start) < 5*time.Minute {
					return conn, row.first
				}
				return conn, row.then
			}
			go func() {
				for row.pings && backoff.Sleep(ctx, PingInterval) {
					_, _ = w.Admit(LivenessPort{ID: "a"})
				}
			}()
			_, err := w.Admit(LivenessPort{ID: "b"})
			treetest.WantError(t, err, "another coordinator")
			w.AwaitLoss(ctx, timeout)
			if time.Since(start).Truncate(5*time.Second) != row.want {
				t.Errorf("%s: gave up after %v, want %v", name, time.Since(start), row.want)
			}
		})
	}
}

func TestLivenessPortRejectsWrongID(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	b, err := OpenLivenessPort(ctx, true, "")
	treetest.Must(t, err)
	b.ID = strings.Repeat("x", len(b.ID))
	conn, err := dialLivenessPort(ctx, b)
	treetest.Must(t, err)
	defer conn.Close()
	treetest.Must(t, conn.SetDeadline(time.Now().Add(time.Minute)))
	if _, err := conn.Read(make([]byte, 1)); err != io.EOF {
		t.Errorf("Read = %v, want the liveness port to disconnect", err)
	}
}
