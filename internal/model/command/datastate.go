package command

import (
	"math"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/placement"
)

// DeletedToken is the fencing token of a file that is permanently deleted.
const DeletedToken = math.MaxUint64

// DataState is what a chunk server needs to know about an inode number.
type DataState struct {
	MinToken uint64           // the lowest fencing token that may still modify the chunks
	Layout   placement.Layout // zero unless it is a regular file
	Unlinked bool             // the file exists without links, so garbage collection may be under way
	Pending  bool             // there is no such inode, but it may still be created
}

// DataRun describes consecutive inodes of a list that have the same state.
type DataRun struct {
	Count uint32
	DataState
	// Suspect means that data is lost, or that a later state may say so although no chain has changed.
	Suspect bool
}

// Code implements [codec.Message].
func (r *DataRun) Code(c *codec.Coder) {
	codec.Uint(c, &r.Count)
	codec.Uint(c, &r.MinToken)
	r.Layout.Code(c)
	c.Bits(&r.Unlinked, &r.Pending, &r.Suspect)
}
