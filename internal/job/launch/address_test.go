package launch

import (
	"testing"

	"github.com/benchfs/benchfs/test/support/treetest"
)

func TestUnusableAddresses(t *testing.T) {
	check := func(a, b string) error {
		return checkAddresses([]*node{
			{Node: "a", RPC: a}, {Node: "b", RPC: b},
		})
	}
	treetest.Must(t, check("10.0.0.1:1", "10.0.0.2:1"), check("a:1", "b:1"), check("127.0.0.1:1", "127.0.0.1:3"))
	treetest.WantError(t, check("10.0.0.1:1", "10.0.0.1:3"), "a and b are the same host")
	treetest.WantError(t, check("localhost:1", "10.0.0.2:1"), "a has a loopback address")
}
