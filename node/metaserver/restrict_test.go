package metaserver

import (
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/base/auth"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

func TestForgedRetryGetsOnlyTheStoredResult(t *testing.T) {
	c := newCrowd(t, 1)
	var id *auth.Identity
	var h command.Header
	do := func(cmd command.Command) *wire.MutateReply {
		t.Helper()
		r, err := c.mutateAs(c.ctx, id, &command.Entry{Header: h, Cmd: cmd})
		if err != nil {
			t.Fatal(err)
		}
		return r
	}
	do(&command.Mkdir{At: command.At{Dir: posix.RootIno, Path: "jail"}, Mode: 0o777})
	id = &auth.Identity{Role: auth.Host, Dir: "/jail"}
	h.Session = do(&command.SessionOpen{}).Session
	do(&command.RegisterMount{})
	c.caps.Renew(h.Session, 0, time.Now())
	h.Seq = 1
	first := do(&command.Mkdir{At: command.At{Dir: posix.RootIno, Path: "own"}, Mode: 0o777})
	if len(first.Lookups) == 0 {
		t.Fatal("the session gets no lookups, so the test would prove nothing")
	}

	outside := command.At{Dir: c.input}
	for _, forged := range []command.Command{
		&command.SetAttr{At: outside},
		&command.Link{Old: outside, New: command.At{Dir: posix.RootIno, Path: "output"}},
		&command.Rename{Old: outside, New: command.At{Dir: posix.RootIno, Path: "output"}},
	} {
		r := do(forged)
		if r.Attr.Ino != first.Attr.Ino {
			t.Errorf("%s: inode %d, want the stored %d", forged.Kind(), r.Attr.Ino, first.Attr.Ino)
		}
		for _, found := range r.Lookups {
			t.Errorf("%s reveals inode %d", forged.Kind(), found.Attr.Ino)
		}
	}
}
