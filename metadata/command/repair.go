package command

import (
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
)

// Repair fixes inconsistencies found by fsck.
type Mend struct {
	Names bool        // repair dentries and counts; link unattached inodes into /lost+found
	Cut   []posix.Ino // files whose data past EOF must be removed
}

// Kind implements [Command].
func (*Mend) Kind() Kind { return KindMend }

// Code implements [codec.Message].
func (m *Mend) Code(c *codec.Coder) {
	c.Bool(&m.Names)
	codec.Slice(c, &m.Cut, codec.Uint)
}
