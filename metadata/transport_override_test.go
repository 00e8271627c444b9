package metadata

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

type slowVoter struct{ Transport }

func (slowVoter) RequestPreVote(
	raft.ServerID, raft.ServerAddress, *raft.RequestPreVoteRequest, *raft.RequestPreVoteResponse,
) error {
	time.Sleep(time.Second)
	return nil
}

func TestOnePreVotePerMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		transport := &overrideTransport{Transport: slowVoter{}}
		expect := func(id raft.ServerID, want error) {
			if err := transport.RequestPreVote(id, "host", nil, nil); !errors.Is(err, want) {
				t.Errorf("the request to %s returned %v, want %v", id, err, want)
			}
		}

		go expect("a", nil)
		synctest.Wait()
		expect("a", errPreVotePending)
		expect("b", nil)
		synctest.Wait()
		expect("a", nil)
	})
}
