package agent

import (
	"context"
	"fmt"
	"net"
	"net/http"

	"github.com/benchfs/benchfs/internal/base/bytesize"
	"github.com/benchfs/benchfs/internal/base/resources"
	"github.com/benchfs/benchfs/internal/job/hardware"
	"github.com/benchfs/benchfs/internal/job/launch/control"
)

func (a *agent) surveyHost(ctx context.Context, _ control.None) (control.Survey, error) {
	// This comes first, so that the drives are measured without that data.
	removed, removeErr := a.dir.RemoveEarlierAttempts()

	links, err := hardware.ListLinks()
	s := control.Survey{Links: links, InRAM: a.dir.IsInMemory(), Kept: a.dir.FindKept(ctx)}
	s.Drives, s.Notes = a.dir.SurveyDrives()
	for _, dir := range removed {
		s.Notes = append(s.Notes, "removed "+dir+", the scratch data from before this job's restart")
	}
	if removeErr != nil {
		s.Notes = append(s.Notes, fmt.Sprintf("warning: scratch data from before the restart is left: %v", removeErr))
	}
	if err != nil {
		s.Notes = append(s.Notes, fmt.Sprintf("warning: a faster network may go unused: %v", err))
	}
	if memory := resources.Memory(); resources.Divide(memory).Total() > memory {
		s.Notes = append(s.Notes, fmt.Sprintf("warning: under full load, BenchFS alone can exceed the %s of memory; "+
			"give the job at least 2 GiB per node", bytesize.Format(memory)))
	}

	// The nodes of a local job share one mount. A salvage run is never refused, since it may still save the results.
	if a.plan.Mode == control.ModeJob && !a.plan.Loopback {
		s.MaxClients = a.plan.Settings.Network.ConnectionLimit("rpc")
	}

	local := ctx.Value(http.LocalAddrContextKey).(*net.TCPAddr)
	s.Current = hardware.FindLink(s.Links, local.AddrPort().Addr().Unmap())
	return s, nil
}
