package cluster

import (
	"fmt"
	"math/rand/v2"
	"testing"
)

func TestRediscoverySpreadsItsRequests(t *testing.T) {
	var peers []string
	for n := range 70 {
		asked := map[string]bool{}
		first := rand.N(1000)
		for round := range min((n+3)/4, sweepRounds) {
			rand.Shuffle(n, func(i, j int) { peers[i], peers[j] = peers[j], peers[i] })
			selected := selectPeers(peers, first+round)
			if len(selected) > max(4, n/sweepRounds+1) {
				t.Errorf("one round asks %d of %d peers", len(selected), n)
			}
			for _, peer := range selected {
				asked[peer] = true
			}
		}
		if len(asked) != n {
			t.Errorf("a sweep from round %d asks only %d of %d peers", first, len(asked), n)
		}
		peers = append(peers, fmt.Sprint(n))
	}
}
