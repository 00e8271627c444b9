package volume

import (
	"testing"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/chunkio"
)

func TestLateResponseDoesNotReviveReadahead(t *testing.T) {
	h := &Handle{}
	h.f = &inode{File: &chunkio.File{}}
	old := &posix.Attr{DataVersion: 1}
	h.f.updateAttr(old)
	before, _ := h.describeForReadahead(t.Context(), true)

	// An open sees a writer, and then the response to an earlier stat arrives.
	h.f.updateAttr(&posix.Attr{DataVersion: 1, Writing: true})
	h.f.updateAttr(old)
	if after, ok := h.describeForReadahead(t.Context(), true); ok && after.Version == before.Version {
		t.Errorf("blocks from before the writer are still valid under %+v", after.Version)
	}
}
