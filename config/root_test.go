package config_test

import (
	"fmt"
	"os"
	"testing"

	"github.com/benchfs/benchfs/config"
)

func TestRoot(t *testing.T) {
	for _, tt := range []struct{ owner, mode, want string }{
		{"", "0755", fmt.Sprintf("%d:%d 755", os.Geteuid(), os.Getegid())},
		{"24001:24002", "1777", "24001:24002 1777"},
		{"root", "700", "0:0 700"},
		{"0", "700", "0:0 700"},
		{"root:7", "700", "0:7 700"},
		{"7:root", "700", "7:0 700"},
		{"no-such-user", "755", "unknown"},
		{"0:no-such-group", "755", "unknown"},
		{"4294967295:0", "755", "unknown"},
		{":0", "755", "invalid"},
		{"0:0:0", "755", "invalid"},
		{"", "0", "invalid"},
		{"", "789", "invalid"},
		{"", "17777", "invalid"},
	} {
		c := config.Default()
		c.Cluster.RootOwner, c.Cluster.RootMode = tt.owner, tt.mode
		uid, gid, mode, err := c.Cluster.Root()
		got := fmt.Sprintf("%d:%d %o", uid, gid, uint32(mode))
		if c.Validate() != nil {
			got = "invalid"
		} else if err != nil {
			got = "unknown"
		}
		if got != tt.want {
			t.Errorf("owner %q, mode %q: got %s, want %s", tt.owner, tt.mode, got, tt.want)
		}
	}
}

func TestRootOwnerUnderSystemd(t *testing.T) {
	for dir, want := range map[string]string{"/var/lib/benchfs": "0:0", "/home/a/.local/state/benchfs": "", "": ""} {
		t.Setenv("STATE_DIRECTORY", dir)
		if got := config.Default().Cluster.RootOwner; got != want {
			t.Errorf("STATE_DIRECTORY=%s: default owner %q, want %q", dir, got, want)
		}
	}
}
