package metaserver

import (
	"context"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/placement"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata"
	"github.com/benchfs/benchfs/metadata/state"
)

// All of these are judgments, and affect only where data is placed.
const (
	rankSkew        = 3 * time.Second // between the creates of two ranks in one step of a job
	maxNamePatterns = 4096            // clients choose the names, so the history is dropped at this size
	grantWindow     = time.Minute     // for which a session's rank files are counted
)

// rankFiles recognizes the files that a job's ranks write side by side, such as the shards of a checkpoint: several
// mounts create them at once, under names that differ at most in their numbers. The zero value is ready.
type rankFiles struct {
	mu sync.Mutex

	// recent holds two creates for each name without its digits: the latest, and the latest by a different session.
	// One of them is thus always from another session than the caller's.
	recent map[string][2]recentCreate
	grants map[uint64]uint16 // number of rank files that each session has created
	since  time.Time         // when grants was last cleared
}

type recentCreate struct {
	session uint64
	at      command.At
	time    time.Time
}

// record notes a create, and returns the matching file of another session, if any.
func (r *rankFiles) record(c recentCreate) (sibling command.At, found bool) {
	pattern := strings.Join(strings.FieldsFunc(c.at.Path, func(r rune) bool { return '0' <= r && r <= '9' }), "/")
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.recent == nil || len(r.recent) >= maxNamePatterns {
		r.recent = map[string][2]recentCreate{}
	}
	other := r.recent[pattern][0]
	if other.session == c.session {
		other = r.recent[pattern][1]
	}
	r.recent[pattern] = [2]recentCreate{c, other}

	// Two mounts that create the very same file share it, and are not writing one each.
	return other.at, other.at != c.at && c.time.Sub(other.time) < rankSkew
}

// countGrant counts a new rank file of a session, and returns how many it had created before in the current
// grantWindow. Its open files would be no measure, since it may create and close many, and fill them later.
func (r *rankFiles) countGrant(session uint64, now time.Time) uint16 {
	r.mu.Lock()
	defer r.mu.Unlock()
	if now.Sub(r.since) > grantWindow {
		r.grants = map[uint64]uint16{}
		r.since = now
	}
	n := r.grants[session]
	r.grants[session] = min(n+1, placement.MaxLocalFiles)
	return n
}

// isRankFile reports whether the file that a session is creating should stay on its host. That balances the disks only
// if other hosts do the same; see docs/decisions/0018-local-first-placement.md.
func (l *leader) isRankFile(ctx context.Context, session uint64, at command.At) bool {
	if !at.IsName() || len(at.Path) > posix.NameMax {
		return false
	}
	sibling, found := l.rankFiles.record(recentCreate{session, at, time.Now()})
	if !found {
		return false
	}

	// A sibling that several hosts write is a shared file and not one rank's. One that does not exist counts, because
	// its create may still be in flight.
	isPrivate := false
	err := l.cfg.Meta.View(ctx, metadata.Local, func(s *state.State) error {
		info, errno := s.Lookup(sibling, true, &posix.Cred{}, 0)
		isPrivate = errno == syscall.ENOENT || s.HasOneWriter(info.Attr.Ino)
		return nil
	})
	return err == nil && isPrivate
}
