package launch

import (
	"testing"

	"github.com/benchfs/benchfs/internal/job/launch/control"
)

func TestUnusableAddresses(t *testing.T) {
	check := func(a, b string) error {
		return checkAddresses([]*node{
			{Hello: control.Hello{Node: "a", RPC: a}}, {Hello: control.Hello{Node: "b", RPC: b}},
		})
	}
	must(t, check("10.0.0.1:1", "10.0.0.2:1"), check("a:1", "b:1"), check("127.0.0.1:1", "127.0.0.1:3"))
	wantError(t, check("10.0.0.1:1", "10.0.0.1:3"), "a and b are the same host")
	wantError(t, check("localhost:1", "10.0.0.2:1"), "a has a loopback address")
}
