package metaserver

import (
	"context"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
)

// A delegation is recalled even if the leader could not foresee that a rename would move it under a quota,
// as when the source's mkdir was still queued in a mount. Otherwise its holder could create without limit.
func TestRecallAfterUnforeseenRename(t *testing.T) {
	c := newCrowd(t, 1)
	apply := func(cmd command.Command) posix.Ino {
		t.Helper()
		r, err := c.cfg.Meta.Apply(c.ctx, &command.Entry{Session: c.ids[0], Cmd: cmd})
		if err != nil || r.Errno != 0 {
			t.Fatalf("%s: %v, %v", cmd.Kind(), err, r.Errno)
		}
		return r.Attr.Ino
	}
	at := func(path string) command.At { return command.At{Dir: posix.RootIno, Path: path} }
	apply(&command.SetQuota{Dir: apply(&command.Mkdir{At: at("q")}), Limit: command.Usage{Files: 10}})
	apply(&command.Mkdir{At: at("d")})
	apply(&command.Delegate{Dir: apply(&command.Mkdir{At: at("d/sub")})})
	if err := c.finishQuotas(c.ctx); err != nil {
		t.Fatal(err)
	}
	apply(&command.Rename{Old: at("d"), New: at("q/d")})

	ctx, cancel := context.WithTimeout(c.ctx, 10*time.Millisecond) // the holder never answers
	defer cancel()
	err := c.finishQuotas(ctx)
	left, _ := metadata.ReadLocal(c.cfg.Meta, (*state.State).DelegatedUnderQuota)
	if len(left) > 0 && err == nil {
		t.Errorf("%v is still delegated, and the leader does not wait for it", left)
	}
}
