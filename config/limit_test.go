package config

import "testing"

func TestDerivedConnectionLimits(t *testing.T) {
	for _, files := range []int{4096, 17_100, 65_536, 1 << 20} {
		clients := deriveConnectionLimit("rpc", files)
		used := 1024 + clients + 2*(clients/16) // pending handshakes, and both ends of the tunnels
		for _, route := range Routes[1:] {
			used += deriveConnectionLimit(route, files)
		}
		if files-used < 1000 || files >= 17_100 && clients < 10_000 {
			t.Errorf("%d open files admit %d clients, and leave %d for members and data", files, clients, files-used)
		}
	}
}
