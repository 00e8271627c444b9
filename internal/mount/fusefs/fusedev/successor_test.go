package fusedev

import (
	"testing"

	"github.com/hanwen/go-fuse/v2/fuse"
	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/memstore"
)

func TestSuccessorFailsWritesAndRepeatsListings(t *testing.T) {
	fd := must(unix.MemfdCreate("test", 0))
	defer unix.Close(fd)
	requests := must(memstore.Open(fd)).Table(1)
	requests.Add(string(encode(fuse.ReadIn{InHeader: fuse.InHeader{Opcode: opReadDirPlus, Unique: 2}, Size: 64})))
	requests.Add(string(encode(fuse.WriteIn{InHeader: fuse.InHeader{Opcode: opWrite, Unique: 4, NodeId: 7}})))

	r := newRig(t)
	var refused uint64
	Orphans{FD: r.server.FD(), Requests: requests, RefuseWrite: func(node uint64) { refused = node }}.FailRead(true)
	if left := len(requests.List()); refused != 7 || left != 1 {
		t.Errorf("refused a write to node %d and left %d requests, want 7 and 1", refused, left)
	}

	r.server.Requests = requests
	r.server.Start()
	r.expect(4)
	r.expect(2)
	r.send(opGetAttr, 6)
	r.expect(6)
}
