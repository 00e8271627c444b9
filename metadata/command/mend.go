package command

import (
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
)

// Mend repairs what a check has found.
type Mend struct {
	Names bool        // makes the namespace agree with itself; what lacks a name gets one in /lost+found
	Cut   []posix.Ino // files whose data behind their end is to be removed
}

// Kind implements [Command].
func (*Mend) Kind() Kind { return KindMend }

// Code implements [codec.Message].
func (m *Mend) Code(c *codec.Coder) {
	c.Bool(&m.Names)
	codec.Slice(c, &m.Cut, codec.Uint)
}
