package node

import (
	"net"
	"os"
	"testing"
)

func TestAdvertiseAddr(t *testing.T) {
	name, err := os.Hostname()
	if err != nil {
		t.Fatal(err)
	}
	tests := []struct {
		bound string
		peers []string
		want  string
	}{
		{"127.0.0.1:7", []string{"127.0.0.1:8"}, "127.0.0.1:7"},
		{"0.0.0.0:7", nil, name + ":7"},
		{"[::]:7", []string{"192.0.2.1:7", "127.0.0.1:7", "other:7"}, name + ":7"},
	}
	if ip := externalIP(); ip != "" {
		tests = append(tests, tests[1])
		last := &tests[len(tests)-1]
		last.peers = []string{"192.0.2.1:7", net.JoinHostPort(ip, "8"), net.JoinHostPort(ip, "7")}
		last.want = last.peers[2]
	}
	for _, tt := range tests {
		if got := advertiseAddr(tt.bound, advertiseHost(tt.bound, tt.peers)); got != tt.want {
			t.Errorf("bound to %s with peers %q: advertised %s, want %s", tt.bound, tt.peers, got, tt.want)
		}
	}
}

// externalIP returns a non-loopback IP address of this machine, or "".
func externalIP() string {
	addrs, _ := net.InterfaceAddrs()
	for _, a := range addrs {
		if n, ok := a.(*net.IPNet); ok && !n.IP.IsLoopback() {
			return n.IP.String()
		}
	}
	return ""
}
