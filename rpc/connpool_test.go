package rpc

import "testing"

func TestLimitBulkConns(t *testing.T) {
	for _, tt := range []struct {
		cpus, peers int
		files       uint64
		want        int
	}{
		{1, 0, 1024, 2},
		{32, 3, 1024, 8},
		{200, 3, 1024, 16},
		{200, 512, 1024, 1},
		{200, 512, 4096, 1}, // a node admits 1,365 connections: one for control and one for data from each host
		{200, 512, 65536, 8},
		{200, 4096, 1<<64 - 1, 2},
	} {
		if got := limitBulkConns(tt.cpus, tt.peers, tt.files); got != tt.want {
			t.Errorf("%+v: got %d", tt, got)
		}
	}
}
