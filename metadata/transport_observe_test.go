package metadata

import (
	"errors"
	"io"
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

// Raft reads no response after a rejection, but may send more requests before it notices. If they blocked,
// the follower would receive heartbeats but no entries for the rest of the term.
func TestPipelineRefusesRequestsAfterRejection(t *testing.T) {
	transport, err := raft.NewTCPTransport("127.0.0.1:0", nil, 1, testTimeout, io.Discard)
	if err != nil {
		t.Fatal(err)
	}
	defer transport.Close()
	go func() {
		for {
			select {
			case call := <-transport.Consumer():
				call.Respond(&raft.AppendEntriesResponse{Success: false}, nil)
			case <-t.Context().Done():
				return
			}
		}
	}()
	p, err := observedTransport{Transport: transport}.AppendEntriesPipeline("follower", transport.LocalAddr())
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	send := func() error {
		_, err := p.AppendEntries(&raft.AppendEntriesRequest{}, &raft.AppendEntriesResponse{})
		return err
	}
	if err := send(); err != nil {
		t.Fatal(err)
	}
	if err := (<-p.Consumer()).Error(); err != nil {
		t.Fatal(err)
	}
	sent := make(chan error, 1)
	go func() { sent <- errors.Join(send(), send(), send()) }()
	select {
	case err := <-sent:
		if err == nil {
			t.Error("a failed pipeline accepts requests")
		}
	case <-time.After(10 * time.Second):
		t.Error("a failed pipeline blocks its sender")
	}
}
