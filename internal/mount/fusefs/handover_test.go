package fusefs

import (
	"bytes"
	"encoding/gob"
	"fmt"
	"reflect"
	"testing"

	"github.com/benchfs/benchfs/test/golden"
)

// notHandedOver lists the fields that a successor does not need, or that are zero in a paused mount.
var notHandedOver = []string{
	"attrState.accessPending", "attrState.accessTID", "attrState.lentAt", "pageState.grewAt", "pageState.nextSize",
	"pageState.appendedAt",
	"pageState.writersAfter", "pageState.readersAfter", "pageState.repeatBefore", "pageState.notifyAfter",
	"appendQueue.waiting", "appendQueue.busy", "dirStream.handle",
}

// TestHandOverFormat decodes a stored state. That finds renamed fields, and new ones that a hand-over would lose.
func TestHandOverFormat(t *testing.T) {
	var want, got mountState
	golden.Fill(&want, notHandedOver...)
	var encoded bytes.Buffer
	if err := gob.NewEncoder(&encoded).Encode(&want); err != nil {
		t.Fatal(err)
	}
	stored := golden.Read(t, fmt.Sprintf("testdata/handover-%d.gob", handOverVersion), encoded.Bytes)
	if err := gob.NewDecoder(bytes.NewReader(stored)).Decode(&got); err != nil || !reflect.DeepEqual(&got, &want) {
		t.Errorf("decoded\n%+v, %v, want\n%+v", got, err, want)
	}
}
