package doctor

import (
	"cmp"
	"context"
	"strings"

	"github.com/benchfs/benchfs/client/admin"
	"github.com/benchfs/benchfs/transport/ucx"
)

func (e *examination) checkRDMA(ctx context.Context) {
	const enable = `If file data may cross the fabric unencrypted, use --transport ucx, or set transport = "ucx".`

	// Only a running cluster can test the paths between nodes. Without one, s stays empty, and the last three cases
	// examine this host alone.
	var s admin.RDMAStatus
	var err error
	if r := e.connect(ctx); r.err == nil {
		ctx, cancel := context.WithTimeout(ctx, e.Timeout)
		defer cancel()
		s, err = admin.New(r.fs).CheckRDMA(ctx)
	}

	// Nothing here is a failure, since data falls back to TCP. That fallback is easy to miss, hence the warnings.
	switch ports := strings.Join(ucx.ListPorts(), ", "); {
	// If only some nodes have not responded, the results of the others are still used.
	case err != nil && len(s.Lines()) == 0:
		e.add(Skipped, "", "%v", err)
	case s.Problem != "":
		e.add(Warning, "Correct that; after an installation or a change of limits, restart the nodes.", "%s", s.Problem)
	case s.Unused != "":
		e.add(Warning, enable, "%s", s.Unused)
	// That the nodes use RDMA does not show that a client can: it has its own limit on locked memory and its own
	// environment.
	case s.InUse != "" || e.cfg.Network.Transport == "ucx":
		if device, err := ucx.CheckHost(ctx, e.cfg.Network.RDMAMemoryMB<<20); err != nil {
			e.add(Warning, "Correct that, or programs that start from here will move file data over TCP.", "%v", err)
		} else {
			e.pass("%s", cmp.Or(s.InUse, "UCX can use "+device))
		}
	case ports != "":
		e.add(Warning, enable, "the RDMA device %s is unused", ports)
	default:
		e.pass("no active RDMA device; file data moves over TCP")
	}
}
