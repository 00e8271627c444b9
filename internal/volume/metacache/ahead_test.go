package metacache

import (
	"testing"

	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// A system call waits for a round, so what other processes earn meanwhile must be left to the next.
func TestRoundOfListingsIsBounded(t *testing.T) {
	c := newRenewed()
	top := c.add(posix.RootIno, true).dir
	top.walk.begun = true
	for i := range posix.Ino(4 * maxCredit / directoryCost) {
		ino := posix.RootIno + 1 + i
		c.add(ino, true).setAbove(posix.RootIno)
		top.walk.left = append(top.walk.left, ino)
	}
	c.ahead = lookahead{credit: maxCredit, cold: minColdDirs}

	spent := 0
	c.ListAhead(posix.RootIno, func(req *wire.ReadDirsRequest) (pages []wire.ReadDirReply) {
		for _, r := range req.Dirs {
			d := c.peek(r.Dir).dir
			d.complete = true
			c.recordUse(d) // another rank enters it
			spent += directoryCost
			pages = append(pages, wire.ReadDirReply{DirCaps: wire.CapCache, End: true})
		}
		return pages
	})
	if spent == 0 || spent > maxCredit {
		t.Errorf("the round has cost %d entries, want 1 to %d", spent, maxCredit)
	}
	if left := c.ahead.credit; left < minCredit || left > maxCredit {
		t.Errorf("the next round has a credit of %d, want %d to %d", left, minCredit, maxCredit)
	}
}
