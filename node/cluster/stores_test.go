package cluster

import (
	"strings"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Each step is "EVENTS = STORES". In STORES, "+" marks a complete store and ">" a leaving one.
func TestPlanStores(t *testing.T) {
	const formed = "join a = a; report a = a+; join b, join c = a+ b; copy b a = a+ b+; "
	for name, script := range map[string]string{
		"sticky": formed + "join 0 = a+ b+; down a = a b+; up a = a b+; copy a b = a+ b+",
		"decommission": formed +
			"decommission a = a+> b+ c; = a> b+ c; copy c b = a> b+ c+; copy c a = a> b+ c+; copy b a = b+ c+",
		"report from before":          formed + "copy a b, copy b a, down a = a b+; up a = a b+",
		"decommission and a dead one": formed + "down b = a+ b; decommission a = a+> b c; copy c a = b c+",
		"no successor":                "join a = a; report a = a+; decommission a = a+; join b = a+> b; copy b a = b+",
		"recommission": "join a, join b = a b; copy a b, copy b a = a+ b+; decommission a = a+> b+; = a> b+; " +
			"recommission a = a b+; copy a b = a+ b+",
		"out": formed + "down a = a b+; decommission a = a> b+ c; copy c b = a> b+ c+; remove a = b+ c+",
		"last one down": formed +
			"down a = a b+; down b, up a = a b+; report a = a b+; remove b = a c; copy a c, copy c a = a+ c+",
		"failed process":                formed + "fail b = a+ b",
		"decommission and a failed one": formed + "fail b = a+ b; decommission a = a+> b c; copy c a = b c+",
		"not eligible":                  formed + "nostore a, nostore b, nostore c = a+> b+>",
		"pinned":                        formed + "pin c = a+ b+> c",
		"unclaimed":                     formed + "unclaimed c = a+ b+ c>; copy a c, copy b c = a+ b+",
		"other domain":                  "join a, join b, join c, rack c = a c",
		"fewer replicas":                formed + "single a = a+ b+>",
	} {
		t.Run(name, func(t *testing.T) {
			p, replicas := &storePlanner{nodes: map[placement.NodeID]storeNode{}}, 2
			for step := range strings.SplitSeq(script, ";") {
				events, want, _ := strings.Cut(step, "= ")
				for event := range strings.SplitSeq(events, ",") {
					if words := strings.Fields(event); len(words) > 0 {
						applyStoreEvent(p, words, &replicas)
					}
				}
				var got []string
				for _, s := range p.plan(replicas, time.Now()).Members {
					got = append(got,
						string(s.Node)+map[bool]string{true: "+"}[s.Complete]+map[bool]string{true: ">"}[s.Leaving])
					if s.Complete && s.Behind != 0 || !s.Complete && s.Behind == 0 && s.Since > 1 {
						t.Errorf("%s: %+v", step, s)
					}
				}
				if strings.Join(got, " ") != want {
					t.Fatalf("%s: got %v", step, got)
				}
			}
		})
	}
}

// A node that is out of service can still copy metrics, and report that.
func TestStoreOnDownNodeKeepsMapStable(t *testing.T) {
	p, replicas := &storePlanner{nodes: map[placement.NodeID]storeNode{}}, 2
	planAfter := func(events ...string) placement.Stores {
		for _, event := range events {
			applyStoreEvent(p, strings.Fields(event), &replicas)
		}
		return p.plan(replicas, time.UnixMilli(int64(1000+p.Version)))
	}
	planAfter("join a", "join b")
	planAfter("copy a b", "copy b a")
	want := planAfter("down a").Version
	if got := planAfter("copy a b").Version; got != want {
		t.Errorf("the version has changed from %d to %d", want, got)
	}
}

func applyStoreEvent(p *storePlanner, words []string, replicas *int) {
	id := placement.NodeID(words[1])
	n := p.nodes[id]
	n.ID, n.report.Unclaimed = id, words[0] == "unclaimed"
	switch words[0] {
	case "join", "up", "down":
		n.up = words[0] != "down"
	case "decommission", "recommission":
		n.retired = words[0] == "decommission"
	case "report", "copy":
		if n.report.Version != p.Version {
			n.report = wire.StoreReport{Version: p.Version}
		}
		for _, from := range words[2:] {
			n.report.Copied = append(n.report.Copied, placement.NodeID(from))
			source := p.nodes[placement.NodeID(from)]
			source.report.Unclaimed = false
			p.nodes[source.ID] = source
		}
	case "fail":
		n.report.Failed = true
	case "nostore":
		n.NoStore = true
	case "pin":
		n.PinStore = true
	case "rack":
		n.domain = "other"
	case "single":
		*replicas = 1
	}
	p.nodes[id] = n
	if words[0] == "remove" {
		delete(p.nodes, id)
	}
}
