package wire

import (
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Reserve asks for the sole right to make the next change of some names, in a directory of which the session has a
// shared delegation. It fails with ENOLCK without one, and with EBUSY while other sessions cache the listing. A retry
// is safe, but is refused the names that the first attempt has reserved.
var Reserve = Method[ReserveRequest, ReserveReply]{ID: 0x0109, Name: "meta.reserve", Idempotent: true}

// MaxReservedNames limits ReserveRequest.Names.
const MaxReservedNames = 128

// ReserveRequest is the request of [Reserve].
type ReserveRequest struct {
	Session  uint64
	Dir      posix.Ino
	Names    []string
	Existing bool // reserve the names of files, for unlinks; otherwise absent names, for creates
	StatDir  bool // also return the attributes of Dir, as for a lookup with MayLag
}

// Code implements [codec.Message].
func (m *ReserveRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Session)
	codec.Uint(c, &m.Dir)
	codec.Slice(c, &m.Names, (*codec.Coder).String)
	c.Bits(&m.Existing, &m.StatDir)
}

// ReserveReply is the reply to [Reserve].
type ReserveReply struct {
	Lookups []LookupReply // parallel to Names; only those with CapExcl are reserved, and say anything
	Dir     LookupReply   // zero without StatDir
}

// Code implements [codec.Message].
func (m *ReserveReply) Code(c *codec.Coder) {
	codec.Messages(c, &m.Lookups)
	m.Dir.Code(c)
}
