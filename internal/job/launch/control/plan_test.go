package control

import (
	"encoding/json"
	"fmt"
	"reflect"
	"strings"
	"testing"

	"pgregory.net/rapid"
)

func TestPackedPlansAreRestoredAndShared(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		plans := map[string]Plan{}
		for i, isStopping := range rapid.SliceOfN(rapid.Bool(), 1, 20).Draw(t, "stopping") {
			node := fmt.Sprint("n", i)
			state := NodeState{Hello: Hello{Node: node}, Mount: MountState{Started: uint64(i)}, Peers: []string{"a"}}
			if isStopping {
				state.Stop = &StopRequest{Keep: true}
			}
			plans[node] = Plan{Version: "1", Node: node, Secret: "hidden", State: state}
		}
		text, _ := json.Marshal(PackPlans(plans))
		var packed Plan
		if err := json.Unmarshal(text, &packed); err != nil || strings.Count(string(text), "hidden") > 2 {
			t.Fatalf("two kinds of plans were packed as %s, %v", text, err)
		}
		for node, want := range plans {
			if got, err := packed.Step.Unpack(node); err != nil || !reflect.DeepEqual(got, want) {
				t.Fatalf("got %+v, %v, want %+v", got, err, want)
			}
		}
	})
}
