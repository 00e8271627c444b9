package volume

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.uber.org/zap"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/internal/telemetry/zones"
	"github.com/benchfs/benchfs/metadata/command"
)

const (
	promisedMost  = 512                   // files in one command
	promisedAhead = 32                    // commands that wait; then whoever makes files has to wait too
	promiseDelay  = 10 * time.Millisecond // lets the files of one burst share a command, and be closed before they are made
)

// promises are files that a mount's programs have got and the cluster has yet to make. They are in directories that the session has for
// itself, so that nobody else can tell; what they are needed for waits until they are made.
type promises struct {
	heard  atomic.Int64 // when the last call for recalls that was answered began, in nanoseconds after the session's opening
	count  atomic.Int32 // len(batches), to be asked without mu
	serial atomic.Uint64

	mu      sync.Mutex
	dirs    map[posix.Ino]*claimed
	rest    map[posix.Ino]time.Time // directories that were given up, until when they are not claimed
	next    posix.Ino               // the next number for a file
	end     posix.Ino               // behind the last one
	epoch   placement.Epoch         // of the cluster map when they were given
	batches []*batch                // not made yet, the oldest first
	busy    bool                    // someone sends them
}

// batch are files of one directory and maker that the cluster makes at once.
type batch struct {
	command.CreateMany
	cred  *posix.Cred
	due   *time.Timer   // for it to leave
	left  bool          // it is on its way
	attrs []posix.Attr  // of the files
	done  chan struct{} // closed when the files are made, or cannot be
	errs  map[int]error // then: of those that could not
}

// promise is a file of a batch.
type promise struct {
	*batch
	i int
}

// Promise makes and opens a regular file, as [Volume.Open] does, but does not wait for the cluster: calls that need the file there do.
// The caller is certain that the directory, under the claim with the given number, has no such name, and that cred may add it. Promise
// returns nil when the file has to be made in the usual way.
func (v *Volume) Promise(ctx context.Context, cred *posix.Cred, claim uint64, dir posix.Ino, name string, flag int, mode, umask posix.Mode) *Handle {
	s := v.leases.holder.Load()
	if s == nil || !s.claims() || flag&syscall.O_ACCMODE == os.O_RDONLY || flag&(os.O_APPEND|syscall.O_DSYNC) != 0 {
		return nil
	}
	pays := v.payer(ctx, cred, command.At{Dir: dir})
	if pays.limits.Load() != nil {
		return nil // he may have to wait, or be refused
	}
	view := v.cluster.view.Load()
	p := &s.promises
	p.mu.Lock()
	defer p.mu.Unlock()
	d := p.dirs[dir]
	if d == nil || d.serial != claim || p.next == p.end || p.epoch != view.Epoch || len(p.batches) > promisedAhead {
		return nil
	}
	now := max(posix.TimeOf(time.Now()), d.attr.Ctime+1)
	f := command.NewFile{Name: strings.Clone(name), Ino: p.next, Mode: mode.Perm(), Umask: umask, Write: true, Time: now}
	p.next++
	a := posix.Attr{Ino: f.Ino, Nlink: 1, Writing: true, Atime: now, Mtime: now, Ctime: now, Btime: now}
	a.UID, a.GID, a.Mode = cred.NewOwner(&d.attr, syscall.S_IFREG|f.Mode&^umask)
	d.changes++
	d.attr.Size++
	d.attr.Mtime, d.attr.Ctime = now, now
	h := &Handle{v: v, s: s, cred: cred, flag: flag, pays: pays, writer: true, attr: a, made: a}
	h.promise = p.add(dir, view.Writable(d.layout), cred, f, a)
	h.f = v.inodes.get(file{f.Ino, h.promise.Layout}, &a)
	if !p.busy {
		p.busy = v.start(s.keepPromises)
	}
	pays.Done(zones.Request{Elapsed: time.Duration(posix.TimeOf(time.Now()) - now)})
	return h
}

// add puts a file into its directory's last batch, or a new one.
func (p *promises) add(dir posix.Ino, l placement.Layout, cred *posix.Cred, f command.NewFile, a posix.Attr) promise {
	for _, b := range slices.Backward(p.batches) {
		if b.Dir != dir {
			continue
		}
		same := b.Files[len(b.Files)-1].Ino < f.Ino && b.Layout == l && b.cred.UID == cred.UID && b.cred.GID == cred.GID && slices.Equal(b.cred.Groups, cred.Groups)
		if same && !b.left && len(b.Files) < promisedMost {
			b.Files, b.attrs = append(b.Files, f), append(b.attrs, a)
			return promise{b, len(b.Files) - 1}
		}
		break
	}
	b := &batch{
		CreateMany: command.CreateMany{Dir: dir, Layout: l, Files: []command.NewFile{f}},
		cred:       cred, attrs: []posix.Attr{a}, due: time.NewTimer(promiseDelay), done: make(chan struct{}),
	}
	p.batches = append(p.batches, b)
	p.count.Add(1)
	return promise{b, 0}
}

// Promised returns the attributes of a directory that this client has for itself, or of a file in it that the cluster has yet to make. It
// is false when only the cluster knows them.
func (v *Volume) Promised(ino posix.Ino) (posix.Attr, bool) {
	s := v.leases.holder.Load()
	if s == nil || !s.claims() {
		return posix.Attr{}, false
	}
	p := &s.promises
	p.mu.Lock()
	defer p.mu.Unlock()
	if d := p.dirs[ino]; d != nil {
		return d.attr, !d.unsure
	}
	for _, b := range p.batches {
		if i, ok := slices.BinarySearchFunc(b.attrs, ino, func(a posix.Attr, ino posix.Ino) int { return cmp.Compare(a.Ino, ino) }); ok {
			return b.attrs[i], b.Files[i].Done.End == 0 && !v.inodes.changed(ino)
		}
	}
	return posix.Attr{}, false
}

// keepPromises has the cluster make what was promised, until there is nothing left.
func (s *session) keepPromises() {
	p := &s.promises
	for {
		p.mu.Lock()
		if len(p.batches) == 0 {
			p.busy = false
			p.mu.Unlock()
			return
		}
		b := p.batches[0]
		p.mu.Unlock()
		<-b.due.C
		p.mu.Lock()
		b.left = true
		p.mu.Unlock()
		s.fulfil(b)
		p.mu.Lock()
		p.batches = p.batches[1:]
		p.count.Add(-1)
		p.mu.Unlock()
		close(b.done)
	}
}

func (s *session) fulfil(b *batch) {
	b.errs = map[int]error{}
	for first := 0; first < len(b.Files); {
		m := b.CreateMany
		m.Files = b.Files[first:]
		res, err := s.mutate(s.ctx, b.cred, &m)
		for _, f := range m.Files[:res.Offset] {
			s.v.inodes.learn(f.Ino, res.Attr.Version)
		}
		first += int(res.Offset)
		if err == nil {
			continue
		}
		s.v.log.Error("files not made", zap.Uint64("ino", uint64(b.Files[first].Ino)), zap.Uint64("dir", uint64(b.Dir)), zap.Error(err))
		s.v.unmade.Store(b.Dir, err)
		for b.errs[first] = err; !isAnswer(err) && first < len(b.Files); first++ {
			b.errs[first] = err // the cluster is gone, or the session
		}
		first++
	}
}

// await returns when everything promised that one may see who looks at these files is there. It reports whether that took a while.
func (p *promises) await(files ...command.At) bool {
	if p.count.Load() == 0 {
		return false
	}
	p.mu.Lock()
	var last *batch
	for _, b := range p.batches {
		if slices.ContainsFunc(files, b.concerns) {
			last = b
		}
	}
	p.mu.Unlock()
	if last != nil {
		p.press()
		<-last.done
	}
	return last != nil
}

// press has the batches leave without delay, because someone waits.
func (p *promises) press() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, b := range p.batches {
		b.due.Reset(0)
	}
}

// concerns reports whether a file may be in the batch, or in its directory. A path may lead anywhere.
func (b *batch) concerns(at command.At) bool {
	return at.Dir == b.Dir || strings.Contains(at.Path, "/") || at.Dir >= b.Files[0].Ino && at.Dir <= b.Files[len(b.Files)-1].Ino
}

// AwaitPromises returns when the files that were promised in a directory are made, or with 0 in all. It tells once of those that could not be.
func (v *Volume) AwaitPromises(dir posix.Ino) (err error) {
	if s := v.session.current.Load(); s != nil && dir == 0 {
		s.promises.awaitAll()
	} else if s != nil {
		s.promises.await(command.At{Dir: dir})
	}
	for in, cause := range v.unmade.Range {
		if dir == 0 || in == dir {
			v.unmade.Delete(in)
			err = fmt.Errorf("%w: new files in inode %d were not made: %w", syscall.EIO, in, cause.(error))
		}
	}
	return err
}

// awaitAll is await for all promises so far.
func (p *promises) awaitAll() { p.await(command.At{Path: "/"}) }

// wait returns when the session has had the file made, or why it cannot be.
func (p promise) wait(ctx context.Context, s *session) error {
	if p.batch == nil {
		return nil
	}
	select {
	case <-p.done:
		return p.errs[p.i]
	default:
		s.promises.press()
	}
	select {
	case <-p.done:
		return p.errs[p.i]
	case <-ctx.Done():
		return ctx.Err()
	}
}

// finish has the file made with what was written to it, so that there is nothing more to report, when that is still possible.
func (p promise) finish(s *session, f *inode) bool {
	if p.batch == nil {
		return false
	}
	s.promises.mu.Lock()
	defer s.promises.mu.Unlock()
	if !p.left {
		p.Files[p.i].Done = f.account.take(f.ino)
		p.Files[p.i].Done.Close = true
	}
	return !p.left
}
