package chunkserver

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/periodic"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/rpc"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	deletedToken = command.DeletedToken // fences a deleted file for good
	// maxDeletedAge bounds how many seconds a deletion is remembered if the metadata never confirms it,
	// as for inodes that predate a restore.
	maxDeletedAge = 60
)

// fenceTable orders the chunk mutations of each file by their fencing tokens: once a token has been seen, mutations
// with lower ones have finished or are rejected.
//
// The node's view of the metadata has each file's lowest valid token, but may lag behind the leader. The table
// holds only the newer tokens that requests have carried. It need not be durable: a node that restarts or becomes a
// chain's head serves only under a newer cluster map, and the metadata up to that map includes the earlier tokens.
type fenceTable struct {
	minToken func(posix.Ino) (token, horizon uint64, err error) // see metadata.Service.MinToken
	prefetch func(posix.Ino)                                    // lets a later minToken catch up
	shards   [64]fenceShard
}

type fenceShard struct {
	mu    sync.Mutex
	files map[posix.Ino]fileFence
}

type fileFence struct {
	floor   uint64        // highest token seen
	ahead   bool          // the metadata replica may not know floor yet
	token   uint64        // of the active mutations
	active  int           // mutations in progress
	age     int           // evict rounds since the file was deleted
	drained chan struct{} // if not nil, closed when active reaches 0
}

func (t *fenceTable) shard(ino posix.Ino) *fenceShard { return &t.shards[ino%posix.Ino(len(t.shards))] }

// enter waits until no obsolete mutation of ino is in progress. It then returns [wire.ErrFenced] if
// token is obsolete too. After a nil error, the caller must call exit.
func (t *fenceTable) enter(ctx context.Context, ino posix.Ino, token uint64) error {
	for {
		drained, err := t.tryEnter(ino, token)
		if drained == nil {
			return err
		}
		if err := rpc.Park(ctx); err != nil {
			return err
		}
		select {
		case <-drained:
		case <-ctx.Done():
			return wire.Busy("inode %d has obsolete writes in progress", ino)
		}
	}
}

// tryEnter is one attempt of enter. If it returns a channel, the caller must wait for that and try again.
func (t *fenceTable) tryEnter(ino posix.Ino, token uint64) (drained <-chan struct{}, err error) {
	s := t.shard(ino)
	s.mu.Lock()
	defer s.mu.Unlock()

	// The metadata is read under the lock. Otherwise evict could see a newer value and drop the entry in between,
	// and our older value would admit an obsolete token. A deletion can do without it, since no token is higher.
	known, _, err := t.minToken(ino)
	if err != nil && token != deletedToken {
		return nil, wire.Busy("read fencing token: %v", err)
	}

	// The floor rises before we wait, so no further obsolete mutation can enter and prolong the wait. Even an
	// obsolete caller waits: it then checks whether its earlier attempt, which may be among the active ones,
	// was applied.
	f := s.files[ino]
	f.floor = max(f.floor, known, token)

	// While the floor is ahead, this entry is its only record here, so exit must keep it after the last mutation.
	f.ahead = f.floor > known
	switch {
	case f.active > 0 && f.token < f.floor:
		if f.drained == nil {
			f.drained = make(chan struct{})
		}
		drained = f.drained
	case token < f.floor:
		// The entry need not be stored: a floor above the token has come from the entry itself or from the
		// metadata.
		return nil, wire.ErrFenced
	default:
		f.token = token
		f.active++
	}
	s.set(ino, f)
	return drained, nil
}

func (s *fenceShard) set(ino posix.Ino, f fileFence) {
	if s.files == nil {
		s.files = map[posix.Ino]fileFence{}
	}
	s.files[ino] = f
}

func (t *fenceTable) exit(ino posix.Ino) {
	s := t.shard(ino)
	s.mu.Lock()
	defer s.mu.Unlock()
	f := s.files[ino]
	f.active--
	if f.active == 0 && f.drained != nil {
		close(f.drained)
		f.drained = nil
	}
	s.files[ino] = f
	if f.active == 0 && !f.ahead {
		delete(s.files, ino)
	}
}

// observe records a token that a chain's head has admitted, so that readFloor includes it on the
// other members too.
func (t *fenceTable) observe(ino posix.Ino, token uint64) {
	if token == 0 {
		return
	}
	s := t.shard(ino)
	s.mu.Lock()
	defer s.mu.Unlock()

	// After an error, known is too low, which only costs an unnecessary entry.
	known, _, _ := t.minToken(ino)
	if f := s.files[ino]; token > max(f.floor, known) {
		f.floor = token
		f.ahead = true
		s.set(ino, f)
	}
}

// readFloor returns the highest token of ino that this target knows. After an error it may be too low.
func (t *fenceTable) readFloor(ino posix.Ino) (uint64, error) {
	s := t.shard(ino)
	s.mu.Lock()
	defer s.mu.Unlock()
	known, _, err := t.minToken(ino)
	return max(s.files[ino].floor, known), err
}

// isDeleted reports whether the chunks of ino have been garbage-collected.
func (t *fenceTable) isDeleted(ino posix.Ino) bool {
	floor, _ := t.readFloor(ino)
	return floor == deletedToken
}

// evict drops the idle entries that the metadata replica has caught up with, and those from a
// history that a forced quorum has discarded.
func (t *fenceTable) evict() {
	for i := range t.shards {
		s := &t.shards[i]
		s.mu.Lock()
		maps.DeleteFunc(s.files, func(ino posix.Ino, f fileFence) bool {
			if f.floor == deletedToken {
				f.age++
				s.files[ino] = f
			}
			known, horizon, err := t.minToken(ino)

			// If the metadata is past the command that should have issued the token and still lacks it, a forced
			// quorum has discarded that command. A difference of one is normal: while a fence is in progress, the
			// metadata has the token just below the new generation's.
			discarded := horizon > f.floor && known+1 < f.floor
			done := err == nil && f.active == 0 && (known >= f.floor || f.age > maxDeletedAge || discarded)
			if !done && f.ahead {
				t.prefetch(ino)
			}
			return done
		})
		s.mu.Unlock()
	}
}

func (t *fenceTable) evictLoop(ctx context.Context) error {
	for backoff.Sleep(ctx, periodic.Until(time.Second)) {
		t.evict()
	}
	return nil
}
