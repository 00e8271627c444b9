package rpc

import (
	"strconv"
	"strings"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/stats/zones"
	"github.com/benchfs/benchfs/rpc/wire"
	"github.com/benchfs/benchfs/transport"
)

// Longer names are truncated, which bounds the size of the slow request log.
const (
	maxJobBytes  = 256
	maxPathBytes = 1024
)

// announceJob names the client's job on a new connection. The frame leaves with the first call, which
// also notices a failure.
func (c *Client) announceJob(tc transport.Conn) {
	if job := c.cfg.Job; job != "" {
		_ = tc.Queue(append([]byte{byte(kindJob)}, job[:min(len(job), maxJobBytes)]...))
	}
}

// decodeSubject returns the subject of an encoded request of type Req.
func decodeSubject[Req any, PQ wire.Ptr[Req]](fields []byte) wire.Subject {
	req := new(Req)
	if decode(fields, PQ(req)) != nil {
		return wire.Subject{}
	}
	return wire.FindSubject(req)
}

// findOrigin returns the user, job and file of a slow call. It decodes the request a second time, so
// that other calls need not keep anything.
func (c *call) findOrigin() zones.Origin {
	var o zones.Origin
	if job := c.sc.job.Load(); job != nil {
		o.Job = *job
	}
	var s wire.Subject
	if c.m.subject != nil {
		s = c.m.subject(c.fields)
	}

	// The request is decoded as the client sent it, before access control has rewritten it. Apply the credential's
	// UID and root squashing here too, or a client could put its slow requests under another user's name.
	id := c.sc.peer.Identity
	if id != nil && id.Role == auth.User {
		s.User = wire.UserOf(id.UID)
	}
	if uid, known := s.User.UID(); known {
		if uid == 0 && id != nil && id.RootSquash {
			uid = auth.Nobody
		}
		o.User = strconv.FormatUint(uint64(uid), 10)
	}

	// An absolute path starts at the root rather than at the request's directory. A Root of 0 stands for RootIno.
	at := s.File
	if id.IsRestricted() {
		at.Root = 0 // access control ignores the root that such a client claims
	}
	if strings.HasPrefix(at.Path, "/") {
		at.Dir = max(at.Root, posix.RootIno)
	}

	// A credential that is confined to a directory sees that directory as its root, so add the prefix to give the
	// path that an operator sees. A doubled slash is removed when the node's monitor resolves the entry.
	if id != nil && id.Dir != "" && at.Dir == posix.RootIno {
		at.Path = id.Dir + "/" + at.Path
	}
	o.Inode = uint64(at.Dir)

	// Copy the truncated path, or the log entry would keep the whole one in memory.
	o.File = strings.Clone(at.Path[:min(len(at.Path), maxPathBytes)])
	return o
}
