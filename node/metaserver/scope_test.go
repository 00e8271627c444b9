package metaserver

import (
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/state"
)

func TestRestrictedWriteNeedsTheFilesReplicationFactor(t *testing.T) {
	c := scope{state: state.New(placement.Layout{ChunkBytes: 1 << 20, Replicas: 2})}
	create := &command.Create{At: command.At{Dir: posix.RootIno, Path: "f"}, Exclusive: true}
	file := c.state.Apply(1, &command.Entry{Cmd: create})
	if file.Errno != 0 {
		t.Fatal(file.Errno)
	}
	for _, replicas := range []uint8{1, 2, 3} {
		claimed := file.Layout
		claimed.Replicas = replicas
		if got := c.hasLayout(file.Attr.Ino, claimed); got != (replicas == 2) {
			t.Errorf("a write with %d replicas to a file with 2 is permitted: %t", replicas, got)
		}
	}
}
