package metadata

import (
	"bytes"
	"context"
	"io"
	"net"
	"path/filepath"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/transport/tcp"
)

// tlsStreams wraps its connections as a node does.
type tlsStreams struct {
	net.Listener
	network *tcp.Transport
	dials   int
}

func (s *tlsStreams) Dial(addr raft.ServerAddress, _ time.Duration) (net.Conn, error) {
	s.dials++
	c, err := s.network.DialStream(context.Background(), string(addr))
	if err != nil {
		return nil, err
	}
	return zones.New(1).TrackOutgoing("raft", string(addr)).WrapConn(c), nil
}

func TestRaftRequestsSurviveKeyRenewal(t *testing.T) {
	if !failpoint.Enabled {
		t.Skip("needs the failpoints build tag")
	}
	if err := failpoint.Set("tls.key.records", "count(200)"); err != nil {
		t.Fatal(err)
	}
	defer failpoint.Set("tls.key.records", "")
	secret := filepath.Join(t.TempDir(), "secret")
	if err := auth.CreateSecret(secret); err != nil {
		t.Fatal(err)
	}
	credentials, err := auth.Open(auth.Files{Secret: secret})
	if err != nil {
		t.Fatal(err)
	}
	network := tcp.New(tcp.Config{Credentials: credentials})
	l, err := network.Listen(t.Context(), "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	streams := &tlsStreams{Listener: l.(*tcp.Listener).Streams(), network: network}
	layer := newStreamLayer(streams, "n1", func() string { return "blue" })
	member := raft.NewNetworkTransport(layer, 1, time.Minute, io.Discard)
	defer member.Close()

	const requests = 50
	data := bytes.Repeat([]byte("entry"), 120<<10) // exceeds Raft's buffer, so a request takes several writes
	go func() {
		for range requests {
			call := <-member.Consumer()
			intact := bytes.Equal(call.Command.(*raft.AppendEntriesRequest).Entries[0].Data, data)
			call.Respond(&raft.AppendEntriesResponse{Success: intact}, nil)
		}
	}()
	for i := range requests {
		var resp raft.AppendEntriesResponse
		req := &raft.AppendEntriesRequest{Entries: []*raft.Log{{Data: data}}}
		err := member.AppendEntries("n1", memberAddress("n1", raft.ServerAddress(l.Addr())), req, &resp)
		if err != nil || !resp.Success {
			t.Fatalf("request %d: success %v, error %v", i, resp.Success, err)
		}
	}
	if streams.dials < 10 || streams.dials == requests {
		t.Errorf("%d requests took %d connections", requests, streams.dials)
	}
}
