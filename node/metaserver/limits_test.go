package metaserver

import (
	"testing"

	"github.com/benchfs/benchfs/config"
)

func TestLimitByUIDAppliesToNamedUser(t *testing.T) {
	var q limits
	q.SetLimits([]config.Limit{{Filter: "user", Name: "0", RequestRate: 5}})
	if name := lookupUserName(0); q.find("user", name) == nil {
		t.Errorf("the limit of UID 0 does not apply to %q", name)
	}
}
