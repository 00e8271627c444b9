package command

import (
	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
)

// ClearLoss records that the byte range [Off, End) of a file has been durably overwritten. It fails
// with EAGAIN if the range's chain has changed after Epoch.
type ClearLoss struct {
	Ino      posix.Ino
	Off, End int64
	Epoch    placement.Epoch
}

// Kind implements [Command].
func (*ClearLoss) Kind() Kind { return KindClearLoss }

// Code implements [codec.Message].
func (m *ClearLoss) Code(c *codec.Coder) {
	codec.Uint(c, &m.Ino)
	codec.Int(c, &m.Off)
	codec.Int(c, &m.End)
	codec.Uint(c, &m.Epoch)
}

// AcceptLoss makes the lost ranges of files readable, with whatever the targets hold.
type AcceptLoss struct{ Inos []posix.Ino }

// Kind implements [Command].
func (*AcceptLoss) Kind() Kind { return KindAcceptLoss }

// Code implements [codec.Message].
func (m *AcceptLoss) Code(c *codec.Coder) { codec.Slice(c, &m.Inos, codec.Uint) }
