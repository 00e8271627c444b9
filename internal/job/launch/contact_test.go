package launch

import "testing"

func TestTakeoverNeedsMostNodesAndOneRefusal(t *testing.T) {
	// Each letter is a node, which serves this coordinator (s), is lost (l), or is taken by another coordinator (t).
	for nodes, want := range map[string]bool{
		"sss":   false,
		"stt":   true,
		"stl":   true,  // the successor may have won the lost node
		"sll":   false, // nothing shows that there is a successor
		"sst":   false, // a candidate has won too few
		"sstt":  false, // half is no majority
		"sttl":  true,
		"ssttl": true,
	} {
		g := &group{}
		for _, state := range nodes {
			n := &node{taken: state == 't'}
			if state != 'l' {
				n.contact = t.Context()
			}
			g.nodes = append(g.nodes, n)
		}
		if got := g.isReplaced(); got != want {
			t.Errorf("%s: isReplaced() = %v, want %v", nodes, got, want)
		}
	}
}
