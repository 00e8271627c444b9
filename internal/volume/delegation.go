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

// claimRest is for how long a directory that someone else wanted is left to everyone.
const claimRest = 10 * time.Second

// claimed is a directory that the session has for itself.
type claimed struct {
	serial  uint64
	layout  placement.Layout // of new files
	attr    posix.Attr       // with what is promised
	changes uint64           // of the directory by this client
	unsure  bool             // the last of them may have done more to attr than is known
}

// Claim has the cluster keep others away from a directory, so that [Volume.Promise] can make files there. It may take some seconds, and is
// refused while others use the directory.
func (v *Volume) Claim(ctx context.Context, dir posix.Ino) error {
	s := v.leases.holder.Load()
	if s == nil || !s.promises.mayClaim(dir) {
		return syscall.EBUSY
	}
	epoch, serial := v.cluster.view.Load().Epoch, s.promises.serial.Add(1)
	res, err := s.mutate(ctx, &posix.Cred{}, &command.Claim{Dir: dir})
	if err != nil {
		s.promises.giveUp(dir)
		return err
	}
	return s.promises.gain(serial, epoch, &res)
}

func (p *promises) mayClaim(dir posix.Ino) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(p.rest, func(_ posix.Ino, until time.Time) bool { return now.After(until) })
	_, rests := p.rest[dir]
	return !rests
}

// gain takes note of a claim, unless someone has asked for the directory meanwhile.
func (p *promises) gain(serial uint64, epoch placement.Epoch, res *command.Result) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if _, rests := p.rest[res.Attr.Ino]; rests {
		return syscall.EBUSY
	}
	if p.dirs == nil {
		p.dirs = map[posix.Ino]*claimed{}
	}
	p.dirs[res.Attr.Ino] = &claimed{serial: serial, layout: res.Layout, attr: res.Attr, unsure: true}
	p.next = posix.Ino(res.Offset)
	p.end, p.epoch = p.next+command.ClaimInos, epoch
	return nil
}

// giveUp leaves a directory to others and returns when all files promised there are made.
func (p *promises) giveUp(dir posix.Ino) {
	p.mu.Lock()
	delete(p.dirs, dir)
	if p.rest == nil {
		p.rest = map[posix.Ino]time.Time{}
	}
	p.rest[dir] = time.Now().Add(claimRest)
	p.mu.Unlock()
	p.await(command.At{Dir: dir})
}

// polled notes that a call for recalls, begun at the given time, was answered. After a long silence others may have got what was claimed.
func (p *promises) polled(begun time.Duration) {
	if begun-time.Duration(p.heard.Load()) > wire.ClaimTime {
		p.mu.Lock()
		clear(p.dirs)
		p.mu.Unlock()
	}
	p.heard.Store(int64(begun))
}

// Claimed returns a number other than 0 as long as this client has a directory for itself. A new claim has another one.
func (v *Volume) Claimed(dir posix.Ino) uint64 {
	s := v.leases.holder.Load()
	if s == nil || !s.claims() {
		return 0
	}
	s.promises.mu.Lock()
	defer s.promises.mu.Unlock()
	if d := s.promises.dirs[dir]; d != nil {
		return d.serial
	}
	return 0
}

// claims reports whether the session can rely on its claims.
func (s *session) claims() bool {
	return !s.over.Load() && time.Since(s.opened)-time.Duration(s.promises.heard.Load()) < wire.ClaimTime
}

// changing notes that a command may change claimed directories in a way that only the cluster knows, or has done so.
func (p *promises) changing(files []command.At) {
	if p.serial.Load() == 0 {
		return // there never were claims
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for dir, d := range p.dirs {
		if slices.ContainsFunc(files, func(at command.At) bool { return at.Dir == dir || strings.Contains(at.Path, "/") }) {
			d.changes++
			d.unsure = true
		}
	}
}

// read notes that a directory was read, which may be a claimed one.
func (p *promises) read(ino posix.Ino, now posix.Time) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if d := p.dirs[ino]; d != nil {
		d.attr.Read(now)
	}
}

// ask is called before the cluster is asked for the attributes of a file, which may be a claimed directory, and hear with the answer.
func (l *leases) ask(at command.At) (changes uint64) {
	if s := l.holder.Load(); s != nil {
		s.promises.mu.Lock()
		defer s.promises.mu.Unlock()
		if d := s.promises.dirs[at.Dir]; d != nil {
			return d.changes
		}
	}
	return 0
}

func (l *leases) hear(changes uint64, a *posix.Attr) {
	if s := l.holder.Load(); s != nil {
		s.promises.mu.Lock()
		defer s.promises.mu.Unlock()
		if d := s.promises.dirs[a.Ino]; d != nil && d.changes == changes {
			d.attr, d.unsure = *a, false
		}
	}
}
