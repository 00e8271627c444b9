package rpc

import (
	"path"
	"testing"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

func TestOriginIgnoresRootOfRestrictedClient(t *testing.T) {
	forged := func([]byte) wire.Subject { return wire.Subject{File: command.At{Root: 99, Path: "/f"}} }
	c := &call{sc: &serverConn{}, m: &method{subject: forged}}
	c.sc.peer.Identity = &auth.Identity{Role: auth.Host, Dir: "/jail"}
	o := c.findOrigin()
	if o.Inode != uint64(posix.RootIno) || path.Clean(o.File) != "/jail/f" {
		t.Errorf("origin is %q in inode %d, want /jail/f in the root", o.File, o.Inode)
	}
}
