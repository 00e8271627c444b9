package rpc

import "testing"

func TestLimitBulkConns(t *testing.T) {
	for _, tt := range []struct {
		cpus, peers int
		files       uint64
		want        int
	}{
		{1, 0, 1024, 2},
		{32, 3, 4096, 8},
		{200, 3, 65536, 16},
		{200, 3, 1024, 2}, // a node admits 170 connections, and 24 ranks may be clients
		{200, 16, 1 << 20, 4},
		{200, 512, 1024, 1},
		{200, 512, 4096, 1}, // a node admits 1,365 connections: one for control and one for data from each host
		{200, 512, 1 << 20, 2},
		{200, 4096, 1<<64 - 1, 2},
	} {
		if got := limitBulkConns(tt.cpus, tt.peers, tt.files); got != tt.want {
			t.Errorf("%+v: got %d", tt, got)
		}
	}
}
