package metadata

import (
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/rpc/wire"
)

// A replica removes the chunks that it receives for a deleted file, and a dump can revive the file.
func TestDeletionIsForgottenAfterLoad(t *testing.T) {
	s := &dataStates{replica: newReplica(Config{}), follower: &Follower{}}
	s.follower.control.Store(&wire.Control{})
	deleted := command.DataRun{Count: wire.PageInodes, MinToken: command.DeletedToken}
	s.follower.pages.put(0,
		&page{&wire.DataStatesReply{Epoch: 1, Runs: []command.DataRun{deleted}}, time.Now()})
	if token, _, err := s.MinToken(7); token != command.DeletedToken || err != nil {
		t.Fatalf("before the load: token %d, %v", token, err)
	}
	s.replica.fsm.publish(&placement.Map{Epoch: 2, LayoutEpoch: 2})
	if token, _, _ := s.MinToken(7); token == command.DeletedToken {
		t.Error("the file still counts as deleted")
	}
}
