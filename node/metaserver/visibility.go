package metaserver

import (
	"context"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/node/metaserver/caps"
	"github.com/benchfs/benchfs/rpc/wire"
)

// findOutstanding must follow a read of the state. It returns the revocations of the mounts that may still serve an
// older state of what the reply shows, as described at [caps.Table.OutstandingAt].
func (l *leader) findOutstanding(session uint64, shown ...command.At) (found []*caps.Revocation) {
	// The read may have seen a command whose revocations are only about to be queued.
	l.cfg.Meta.BetweenCommands(func() { found = l.caps.OutstandingAt(session, time.Now(), shown...) })
	return found
}

// awaitVisible holds a reply back until the result of findOutstanding has completed. Otherwise one client could see a
// change, and another afterwards the state before it.
//
// Only revocations of caches are awaited. Their acknowledgment needs no command or lookup, and the wait ends with the
// lease at the latest. The state is not read again, so later changes cannot starve the caller.
func (l *leader) awaitVisible(ctx context.Context, outstanding []*caps.Revocation) error {
	if err := l.awaitAll(ctx, outstanding); err != nil {
		return err
	}

	// We know neither what an earlier leader has granted, nor which of its revocations were incomplete.
	return waitUntil(ctx, nil, l.caps.GraceEnd())
}

// isVisible reports whether awaitVisible would return at once. What no program has asked for is left out of a reply
// unless it is visible, so that it delays nothing else.
func (l *leader) isVisible(session uint64, shown ...command.At) bool {
	return len(l.findOutstanding(session, shown...)) == 0 && !time.Now().Before(l.caps.GraceEnd())
}

// withholdUnlessVisible keeps a mount from caching r, the result of looking up at, unless it is visible.
func (l *leader) withholdUnlessVisible(session uint64, at command.At, r *wire.LookupReply) {
	if !l.isVisible(session, l.listShownByLookup(at, r.Attr.Ino)...) {
		r.Caps &^= wire.CapCache
	}
}

// listShownByLookup includes the directory, whose mode decides whether the lookup is permitted. found may be 0.
func (l *leader) listShownByLookup(at command.At, found posix.Ino) []command.At {
	if at.IsName() || at.Path == "" {
		return []command.At{at, {Dir: at.Dir}, {Dir: found}}
	}

	// A longer path shows each name on its way, and the absence of the name at which it fails. The read fails only if
	// the service has stopped.
	steps, _ := metadata.ReadLocal(l.cfg.Meta, func(s *state.State) []command.At { return s.ListTraversed(at) })
	return append(steps, command.At{Dir: at.Dir}, command.At{Dir: found})
}

func listShownByPage(dir posix.Ino, attrs []posix.Attr) []command.At {
	shown := make([]command.At, 0, 1+len(attrs))
	for i := range attrs {
		shown = append(shown, command.At{Dir: attrs[i].Ino})
	}
	return append(shown, command.At{Dir: dir, Path: caps.AllNames})
}

// listShownByResult returns what the result of a command tells a program, even if it has changed nothing. A rank that
// gets EEXIST, for example, may tell another that the name exists.
func (l *leader) listShownByResult(cmd command.Command, res *command.Result) (shown []command.At) {
	// Programs have had the results of a batch already, and recalls wait for it. The commands that writers and lock
	// holders need for a recall have no paths.
	if cmd.Kind() == command.KindBatch {
		return nil
	}
	for _, at := range command.Paths(cmd) {
		found := res.Attr.Ino
		if res.Errno != 0 {
			// The read fails only if the service has stopped.
			found, _ = metadata.ReadLocal(l.cfg.Meta, func(s *state.State) posix.Ino {
				in, _ := s.Lookup(at, true, &posix.Cred{}, 0)
				return in.Attr.Ino
			})
		}
		shown = append(shown, l.listShownByLookup(at, found)...)
		if res.Errno == syscall.ENOTEMPTY {
			shown = append(shown, command.At{Dir: found, Path: caps.AllNames})
		}
	}
	return shown
}
