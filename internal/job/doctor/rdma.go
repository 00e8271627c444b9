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
	var s admin.RDMAStatus
	var err error
	if r := e.connect(ctx); r.err == nil {
		ctx, cancel := context.WithTimeout(ctx, e.Timeout)
		defer cancel()
		s, err = admin.New(r.fs).CheckRDMA(ctx)
	}
	switch ports := strings.Join(ucx.ListPorts(), ", "); {
	case err != nil && len(s.Lines()) == 0:
		e.add(Skipped, "", "%v", err)
	case s.Problem != "":
		e.add(Warning, "Correct that; after an installation or a change of limits, restart the nodes.", "%s", s.Problem)
	case s.Unused != "":
		e.add(Warning, enable, "%s", s.Unused)
	case s.InUse != "" || e.cfg.Network.Transport == "ucx": // a client has its own limits and environment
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
