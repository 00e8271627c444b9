package wire

import (
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/command"
)

// Reserve asks for the sole right to make the next change of a name, in a directory of which the session has a shared
// delegation. It fails with ENOLCK without one, and with EBUSY while other sessions cache the listing. A retry is safe,
// but is refused a name that the first attempt has reserved.
var Reserve = Method[ReserveRequest, ReserveReply]{ID: 0x0109, Name: "meta.reserve", Idempotent: true}

// ReserveRequest is the request of [Reserve].
type ReserveRequest struct {
	Session  uint64
	At       command.At // a single name
	Absent   bool       // reserve it if it does not exist
	Existing bool       // reserve it if it is that of a file
	Wait     bool       // with Existing: even if other sessions must drop the name first
	StatDir  bool       // also return the attributes of the directory, as for a lookup with MayLag
}

// Code implements [codec.Message].
func (m *ReserveRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Session)
	m.At.Code(c)
	c.Bits(&m.Absent, &m.Existing, &m.Wait, &m.StatDir)
}

// ReserveReply is the reply to [Reserve].
type ReserveReply struct {
	Entry LookupReply // has CapExcl if the name is reserved; says only what its capabilities cover
	Dir   LookupReply // zero without StatDir
}

// Code implements [codec.Message].
func (m *ReserveReply) Code(c *codec.Coder) {
	m.Entry.Code(c)
	m.Dir.Code(c)
}
