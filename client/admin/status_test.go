package admin

import (
	"encoding/json"
	"errors"
	"testing"

	"pgregory.net/rapid"

	"github.com/benchfs/benchfs/rpc/wire"
)

// The CLI prints a Status and the HTTP API serves a wire.Report. Their JSON must be identical.
func TestStatusJSONMatchesHTTPAPI(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		reply := rapid.Make[wire.ClusterStatusReply]().Draw(t, "reply")
		want, wantErr := json.Marshal(reply.Report())
		got, err := json.Marshal(newStatus(reply.Report()))
		if err := errors.Join(err, wantErr); err != nil || string(got) != string(want) {
			t.Fatalf("JSON = %s, %v, want %s", got, err, want)
		}
	})
}
