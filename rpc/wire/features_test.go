package wire_test

import (
	"errors"
	"testing"

	"github.com/benchfs/benchfs/internal/base/version"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// A client retries a transient status, so only a cluster whose nodes are known to be too old may give a final one.
func TestRequireFeature(t *testing.T) {
	for active, want := range map[version.Feature]wire.Class{0: wire.Transient, version.FeatureBase: wire.Errno} {
		err := wire.RequireFeature(&placement.Map{FeatureVersion: active}, version.FeatureSnapshots)
		if status, ok := errors.AsType[*wire.Status](err); !ok || status.Class != want {
			t.Errorf("feature version %d: got %v, want the class %v", active, err, want)
		}
	}

	m := &placement.Map{FeatureVersion: version.FeatureSnapshots}
	if err := wire.RequireFeature(m, version.FeatureSnapshots); err != nil {
		t.Error(err)
	}
}
