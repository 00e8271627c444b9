package fusefs

import (
	"hash/maphash"
	"sync"
	"time"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/volume"
)

const (
	keptNames   = 1 << 19 // noted within keptTurn
	keptTurn    = 10 * time.Second
	contestTime = time.Minute
	keptSlack   = time.Second // for answers that reach the kernel late
)

// names are those that the kernel may answer for by itself, existing or not. It can be told to forget one only when no change in that
// directory is under way; other names need not wait for that.
type names struct {
	mu           sync.Mutex
	seed         maphash.Seed
	fresh, stale map[uint64]time.Time // until when, by hash; what stays in stale for one turn has ended
	turned       time.Time
	contested    map[posix.Ino]time.Time // directories in which nothing is kept until then
}

func newNames() names { return names{seed: maphash.MakeSeed()} }

func (n *names) key(dir posix.Ino, name string) uint64 {
	return maphash.Comparable(n.seed, struct {
		posix.Ino
		string
	}{dir, name})
}

// keep returns for how long the kernel may keep a name: as long as its lease lasts, or the user wishes.
func (n *names) keep(dir posix.Ino, name string, l *volume.Lease, wish time.Duration) time.Duration {
	left := min(max(l.Name(), wish), keptTurn)
	if left == 0 {
		return 0
	}
	n.mu.Lock()
	now := time.Now()
	if now.Sub(n.turned) > keptTurn {
		n.fresh, n.stale, n.turned = map[uint64]time.Time{}, n.fresh, now
	}
	keeps := len(n.fresh) < keptNames && now.After(n.contested[dir])
	if keeps {
		n.fresh[n.key(dir, name)] = now.Add(left + keptSlack)
	}
	n.mu.Unlock()
	if !keeps {
		return wish
	}
	return max(min(l.Name(), keptTurn), wish) // a recall that did not find the name above has ended the lease
}

// size returns how many names may be noted, and how many are.
func (n *names) size() (most, used int64) {
	n.mu.Lock()
	defer n.mu.Unlock()
	return 2 * keptNames, int64(len(n.fresh) + len(n.stale))
}

// until returns when the kernel will have forgotten a name by itself.
func (n *names) until(dir posix.Ino, name string) time.Time {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.untilOf(n.key(dir, name))
}

func (n *names) untilOf(key uint64) time.Time {
	if t, ok := n.fresh[key]; ok {
		return t
	}
	return n.stale[key]
}

// move is called before a name is changed: the kernel keeps the new one for as long as it would have kept the old one, and when two names
// are exchanged the other way round, too.
func (n *names) move(fromDir posix.Ino, from string, toDir posix.Ino, to string) {
	n.mu.Lock()
	defer n.mu.Unlock()
	a, b := n.key(fromDir, from), n.key(toDir, to)
	until := n.untilOf(a)
	if other := n.untilOf(b); other.After(until) {
		until = other
	}
	if time.Now().Before(until) {
		n.fresh[a], n.fresh[b] = until, until
	}
}

// contest notes that this mount and others change the same names in a directory, and would wait for each other if they kept them.
func (n *names) contest(dir posix.Ino) {
	n.mu.Lock()
	defer n.mu.Unlock()
	now := time.Now()
	for d, until := range n.contested {
		if now.After(until) {
			delete(n.contested, d)
		}
	}
	if n.contested == nil {
		n.contested = map[posix.Ino]time.Time{}
	}
	n.contested[dir] = now.Add(contestTime)
}
