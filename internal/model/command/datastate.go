package command

import (
	"math"
	"slices"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/placement"
)

// DeletedToken is the fencing token of a file that is permanently deleted.
const DeletedToken = math.MaxUint64

// NewGeneration returns the generation that the command with the given version begins. held says that a snapshot holds
// the file, so that chunks must be preserved before they change. That is part of the fencing token because a chunk
// server may not have heard of the snapshot yet, and would otherwise have to wait for the metadata in every new
// generation.
//
// Generations are even. The odd number below each is the token of the fence that introduces it, unless that fence is
// deferred; see [MarkEmptying].
func NewGeneration(version uint64, held bool) uint64 {
	if held {
		return version*tokensPerVersion + heldFlag
	}
	return version * tokensPerVersion
}

// A generation is a multiple of tokensPerVersion plus these flags.
const (
	emptyingFlag     = 2
	heldFlag         = 4
	tokensPerVersion = 8
)

// MarkEmptying returns a result of [NewGeneration] with the mark of a generation in which the file starts out empty,
// although a chunk may still have its old data. Whichever request with this token reaches that chunk first empties it.
func MarkEmptying(generation uint64) uint64 { return generation | emptyingFlag }

// IsEmptying reports whether token is a result of [MarkEmptying]. The odd token of an ordinary fence never is, but a
// deferred fence uses the generation itself as its token.
func IsEmptying(token uint64) bool { return token%2 == 0 && token&emptyingFlag != 0 }

// ParseToken returns the arguments of [NewGeneration], given the generation or the token of its fence.
func ParseToken(token uint64) (version uint64, held bool) {
	return (token + 1) / tokensPerVersion, (token+1)&heldFlag != 0
}

// DataState is what a chunk server needs to know about an inode number.
type DataState struct {
	MinToken  uint64           // the lowest fencing token that may still modify the chunks
	Layout    placement.Layout // zero unless it is a regular file
	Unlinked  bool             // the file exists without links, so garbage collection may be under way
	Pending   bool             // there is no such inode, but it may still be created
	Snapshots []uint64         // IDs of the snapshots that hold the file
}

// Equal reports whether d and o are the same state.
func (d *DataState) Equal(o *DataState) bool {
	return d.MinToken == o.MinToken && d.Layout == o.Layout && d.Unlinked == o.Unlinked && d.Pending == o.Pending &&
		slices.Equal(d.Snapshots, o.Snapshots)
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
	codec.Slice(c, &r.Snapshots, codec.Uint)
}
