package volume

import (
	"context"
	"maps"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
	"github.com/benchfs/benchfs/rpc/wire"
)

// delegationCooldown is how long the client waits before requesting a delegation again after it was
// recalled or refused.
const delegationCooldown = 10 * time.Second

// delegation is a session's exclusive right to a directory.
type delegation struct {
	id        uint64
	layout    placement.Layout // layout of new files
	attr      posix.Attr       // directory attributes, including pending creates
	changes   uint64           // number of local modifications
	attrStale bool             // attr may not reflect the latest modification
}

// AcquireDelegation requests a delegation of dir, which enables [Volume.CreateAsync] in it. It may
// block for several seconds and fails while other clients use the directory. It returns EBUSY if
// leases are not enabled or a delegation of dir was recently recalled or refused.
func (v *Volume) AcquireDelegation(ctx context.Context, dir posix.Ino) error {
	s := v.leases.holder.Load()
	if s == nil || !s.creates.mayRequestDelegation(dir) {
		return syscall.EBUSY
	}
	epoch, serial := v.cluster.view.Load().Epoch, s.creates.serial.Add(1)
	res, err := s.mutate(ctx, &posix.Cred{}, &command.Delegate{Dir: dir})
	if err != nil {
		s.creates.returnDelegation(dir)
		return err
	}
	return s.creates.addDelegation(serial, epoch, &res)
}

func (p *pendingCreates) mayRequestDelegation(dir posix.Ino) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(p.cooldown, func(_ posix.Ino, until time.Time) bool { return now.After(until) })
	_, coolingDown := p.cooldown[dir]
	return !coolingDown
}

// addDelegation records a granted delegation, unless it was recalled while the grant was in flight.
func (p *pendingCreates) addDelegation(serial uint64, epoch placement.Epoch, res *command.Result) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if _, coolingDown := p.cooldown[res.Attr.Ino]; coolingDown {
		return syscall.EBUSY
	}
	if p.dirs == nil {
		p.dirs = map[posix.Ino]*delegation{}
	}
	p.dirs[res.Attr.Ino] = &delegation{id: serial, layout: res.Layout, attr: res.Attr, attrStale: true}
	p.next = posix.Ino(res.Offset)
	p.end, p.epoch = p.next+command.InosPerDelegation, epoch
	return nil
}

// returnDelegation drops the delegation of dir and waits for its pending creates to complete.
func (p *pendingCreates) returnDelegation(dir posix.Ino) {
	p.mu.Lock()
	delete(p.dirs, dir)
	if p.cooldown == nil {
		p.cooldown = map[posix.Ino]time.Time{}
	}
	p.cooldown[dir] = time.Now().Add(delegationCooldown)
	p.mu.Unlock()
	p.flush(context.Background(), command.At{Dir: dir})
}

// recordPoll records a successful recall poll that started at the given session age. After a long
// gap between polls the leader may have revoked the delegations, so all are dropped.
func (p *pendingCreates) recordPoll(start time.Duration) {
	if start-time.Duration(p.lastPoll.Load()) > wire.DelegationTTL {
		p.mu.Lock()
		clear(p.dirs)
		p.mu.Unlock()
	}
	p.lastPoll.Store(int64(start))
}

// DelegationID returns the ID of this client's delegation of dir, or 0 if it has none. Each grant
// has a new ID.
func (v *Volume) DelegationID(dir posix.Ino) uint64 {
	s := v.leases.holder.Load()
	if s == nil || !s.delegationsValid() {
		return 0
	}
	s.creates.mu.Lock()
	defer s.creates.mu.Unlock()
	if d := s.creates.dirs[dir]; d != nil {
		return d.id
	}
	return 0
}

// delegationsValid reports whether the session has polled for recalls recently enough to rely on
// its delegations.
func (s *session) delegationsValid() bool {
	return !s.ended.Load() && time.Since(s.opened)-time.Duration(s.creates.lastPoll.Load()) < wire.DelegationTTL
}

// invalidateAttrs marks the cached attributes as stale for every delegated directory that a command
// on files may modify. It is called both before and after the command.
func (p *pendingCreates) invalidateAttrs(files []command.At) {
	if p.serial.Load() == 0 {
		return // no delegation was ever requested
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for dir, d := range p.dirs {
		if slices.ContainsFunc(files, func(at command.At) bool { return at.Dir == dir || strings.Contains(at.Path, "/") }) {
			d.changes++
			d.attrStale = true
		}
	}
}

// touchAtime updates the cached access time of ino if it is a delegated directory.
func (p *pendingCreates) touchAtime(ino posix.Ino, now posix.Time, strict bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if d := p.dirs[ino]; d != nil {
		d.attr.UpdateAtime(now, strict)
	}
}

// dirChanges returns the modification count of a delegated directory, or 0 for other inodes. Call
// it before a lookup and pass the result to refreshDirAttr.
func (l *leases) dirChanges(at command.At) (changes uint64) {
	if s := l.holder.Load(); s != nil {
		s.creates.mu.Lock()
		defer s.creates.mu.Unlock()
		if d := s.creates.dirs[at.Dir]; d != nil {
			return d.changes
		}
	}
	return 0
}

// refreshDirAttr caches the attributes of a delegated directory, unless the directory was modified
// locally during the lookup.
func (l *leases) refreshDirAttr(changes uint64, a *posix.Attr) {
	if s := l.holder.Load(); s != nil {
		s.creates.mu.Lock()
		defer s.creates.mu.Unlock()
		if d := s.creates.dirs[a.Ino]; d != nil && d.changes == changes {
			d.attr, d.attrStale = *a, false
		}
	}
}
