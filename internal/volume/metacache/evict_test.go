package metacache

import (
	"slices"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Of a file in directory 10, an eviction of either leaves nothing, not even through a response that was under way.
func TestEvictionDropsNames(t *testing.T) {
	at := command.At{Dir: 10, Path: "f"}
	reply := &wire.LookupReply{
		Attr: posix.Attr{Ino: 20, Parent: 10, Mode: syscall.S_IFREG, Nlink: 1}, Caps: wire.CapCache, Term: testTerm,
	}
	for ino, want := range map[posix.Ino]bool{10: false, 15: true, 20: false} {
		c := newRenewed()
		ticket := c.Begin()
		c.PutLookup(ticket, at, reply)
		c.Evict(&wire.Revocation{First: ino, Last: ino})
		c.PutLookup(ticket, at, reply)
		_, _, hasAttr := c.Lookup(20, "")
		c.PutLookup(c.Begin(), command.At{Dir: 20}, reply)
		_, _, hasName := c.Lookup(at.Dir, at.Path)
		if hasAttr != want || hasName != want {
			t.Errorf("after evicting %d: attributes %t, name %t, want %t", ino, hasAttr, hasName, want)
		}
	}
}

// Directory 10 is delegated. Directory 11 is shared, with a reserved name of file 20.
func TestEvictionKeepsOtherDelegations(t *testing.T) {
	for ino, want := range map[posix.Ino][]posix.Ino{10: {10}, 11: {11}, 15: nil, 20: {11}} {
		c := newRenewed()
		c.delegations[10] = &delegation{}
		c.delegations[11] = &delegation{share: &share{reserved: map[string]entry{"f": {ino: 20}, "absent": {}}}}
		ended := c.Evict(&wire.Revocation{First: ino, Last: ino})
		if !slices.Equal(ended, want) || c.Delegations() != 2-len(want) {
			t.Errorf("evicting %d ends %v and leaves %d, want it to end %v", ino, ended, c.Delegations(), want)
		}
	}
}
