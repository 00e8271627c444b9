package agent

import (
	"net/netip"
	"testing"

	"github.com/benchfs/benchfs/internal/job/launch/control"
	"github.com/benchfs/benchfs/test/support/treetest"
)

func TestChooseAddress(t *testing.T) {
	parse := func(s string) netip.Addr {
		a, _ := netip.ParseAddr(s)
		return a
	}
	names := map[string]string{"localhost": "127.0.0.1", "debian": "127.0.1.1", "cn1": "10.0.0.1"}
	n := hostNetwork{
		hostname: "debian",
		lookup:   func(name string) netip.Addr { return parse(names[name]) },
		source:   netip.Addr.Next,
	}
	for _, tt := range []struct {
		plan        control.Plan
		login, want string
	}{
		{control.Plan{SSH: true, Node: "cn1"}, "10.9.9.9", "10.0.0.1"},
		{control.Plan{SSH: true, Node: "cn1", Mode: control.ModeService}, "10.9.9.9", "cn1"},
		{control.Plan{SSH: true, Node: "alias"}, "10.9.9.9", "10.9.9.9"},
		{control.Plan{SSH: true, Node: "debian", Mode: control.ModeService}, "10.9.9.9", "10.9.9.9"},
		{control.Plan{SSH: true, Node: "debian", Neighbor: "cn1"}, "127.0.1.1", "10.0.0.2"},
		{control.Plan{SSH: true, Node: "localhost", Neighbor: "cn1"}, "::1", "10.0.0.2"},
		{control.Plan{SSH: true, Node: "localhost"}, "::1", "localhost"},
		{control.Plan{Node: "slurm-alias"}, "10.9.9.9", "debian"}, // the address is that of the login node
	} {
		n.login = parse(tt.login)
		if got, err := n.choose(tt.plan); got != tt.want {
			t.Errorf("%s, reached at %s: %q, %v, want %q", tt.plan.Node, tt.login, got, err, tt.want)
		}
	}
}

func TestUnreachablePeer(t *testing.T) {
	treetest.Must(t, checkReachable(t.Context(), "a:1", []string{"127.0.0.1:1", "a:1"}))
	treetest.WantError(t, checkReachable(t.Context(), "a:1", []string{"a:1", "no..name:1"}), "--interface")
}
