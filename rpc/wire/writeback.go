package wire

import (
	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// Sharing tells the holder of a write delegation who else uses the file. Any later open by another session causes a
// revocation. See docs/decisions/0017-data-write-back.md.
var Sharing = Method[WriterRequest, SharingReply]{ID: 0x0120, Name: "meta.sharing", Idempotent: true}

// WriterRequest names a session and a file that it has open for writing.
type WriterRequest struct {
	Session uint64
	Ino     posix.Ino
}

// Code implements [codec.Message].
func (m *WriterRequest) Code(c *codec.Coder) {
	codec.Uint(c, &m.Session)
	codec.Uint(c, &m.Ino)
}

// SharingReply describes the use of a file.
type SharingReply struct {
	Since            uint64 // Grant.Since of the session's delegation, or 0 if it has no exclusive one
	Writers, Readers bool   // other sessions may have the file open for writing, or read-only
}

// Code implements [codec.Message].
func (m *SharingReply) Code(c *codec.Coder) {
	codec.Uint(c, &m.Since)
	c.Bits(&m.Writers, &m.Readers)
}
