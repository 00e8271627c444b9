package volume

import (
	"context"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/test/support/fakenode"
)

// dialWithReportResult returns a client whose leader grants all renewals, and answers all write reports, including the
// empty ones that serve as no-ops, with errno or else failure. The session has not been started.
func dialWithReportResult(t *testing.T, errno syscall.Errno, failure error) (*Volume, *sessionState) {
	server := fakenode.NewServer()
	rpc.Handle(server, wire.KeepAlive, func(context.Context, *wire.KeepAliveRequest) (*wire.KeepAliveReply, error) {
		return &wire.KeepAliveReply{TTLMs: 3600_000}, nil
	})
	rpc.Handle(server, wire.Mutate(command.KindReportWrites),
		func(context.Context, *command.Entry) (*wire.MutateReply, error) {
			return &wire.MutateReply{Errno: errno}, failure
		})
	v, err := Dial(t.Context(), Config{Servers: []string{fakenode.Addr}, Transport: fakenode.Serve(t, server)})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		v.Abort()
		_ = v.Close()
	})
	return v, v.newSession(1)
}

func TestLapsedLeaseNeedsResponseToCommand(t *testing.T) {
	for name, tt := range map[string]struct {
		errno        syscall.Errno
		failure      error
		lease, ended bool
	}{
		"alive":            {lease: true},
		"too many results": {errno: syscall.EAGAIN, lease: true},
		"expired":          {errno: syscall.ESTALE, ended: true},
		"no commit":        {failure: wire.Busy("stalled")},
	} {
		synctest.Test(t, func(t *testing.T) {
			_, s := dialWithReportResult(t, tt.errno, tt.failure)
			time.Sleep(time.Minute)
			err := s.EnsureLease(t.Context())
			if (err == nil) != tt.lease || s.HasLease() != tt.lease || s.Ended() != tt.ended {
				t.Errorf("%s: %v; has a lease: %t, ended: %t", name, err, s.HasLease(), s.Ended())
			}
		})
	}
}
