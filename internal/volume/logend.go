package volume

import (
	"context"
	"time"

	"github.com/benchfs/benchfs/internal/model/chunkmeta"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/internal/volume/session"
)

// StatSharedLog is like [Volume.CachedEntry] for a file to which this mount and others are appending. It takes the size
// and mtime from the head of the last chunk. The leader would have to make every writer commit a report, and the
// kernel asks for the attributes before each open.
func (v *Volume) StatSharedLog(ctx context.Context, cred *posix.Cred, at command.At) (Entry, bool) {
	// The block count below is an estimate, which the strict mode does not allow.
	s := v.findCachingSession()
	if s == nil || !s.Cache.MayLag() {
		return Entry{}, false
	}
	lease := v.beginLease()
	start := s.writers.clock.Load()
	in, ttl, ok := s.Cache.LookupMode(at)
	if !ok {
		return Entry{}, false
	}
	a := &in.Attr
	w, _ := s.writers.find(a.Ino, 0)
	if w == nil {
		return Entry{}, false
	}
	w.mu.Lock()
	query, ok := w.state.BeginEndQuery(time.Now())
	w.mu.Unlock()

	// A size of another generation may precede a truncation.
	if !ok || a.Generation != query.Grant.Generation {
		return Entry{}, false
	}

	// A rate limit is left to FetchEntry, which also counts the call if we fail. It is thus charged only once.
	acct := v.Usage.Find(ctx, cred, at)
	if acct.IsLimited() {
		return Entry{}, false
	}
	accounted := acct.BeginUnlimited()

	// Any failure is left to the leader, which can respond even if the head is down.
	ctx, cancel := context.WithTimeout(ctx, session.ProbeTimeout)
	defer cancel()
	epoch := v.Cluster.View().Epoch
	end, mtime, err := v.Data.NewFile(w.ino, w.layout).FindEnd(ctx, query.EOF, query.Grant.Generation)
	if err != nil {
		return Entry{}, false
	}

	// Without a new record, the cached mtime is right, and may have been set by utimensat(2).
	if end > a.Size {
		a.Size = end
		a.UpdateMtime(mtime)
	}
	w.update(func() {
		ok = w.state.FinishEndQuery(query, end, epoch, time.Now())
		w.state.Overlay(a) // succeeds if the grant is still the same
	})
	if !ok {
		return Entry{}, false
	}
	accounted.End(0, 0, nil)
	s.OverlayAtime(a)

	// Appends leave no holes. Earlier ones are counted as data, which at worst makes a program read them.
	a.Blocks = chunkmeta.CountSectors(a.Size) * (chunkmeta.SectorBytes / 512)
	a.Writing = true
	return s.newEntry(lease, in, ttl, start), true
}

// reportForSetMtime commits our appends to a shared log whose mtime cmd sets. The leader recalls only those of other
// sessions, and StatSharedLog would take a record beyond the committed size for one that has followed cmd.
func (s *sessionState) reportForSetMtime(ctx context.Context, cmd command.Command) error {
	c, ok := cmd.(*command.SetAttr)
	if !ok || c.Mask&(command.SetMtime|command.SetMtimeNow) == 0 {
		return nil
	}
	w, _ := s.writers.find(c.At.Dir, 0)
	if w == nil || !locked(w, w.state.Latest).AppendOnly {
		return nil
	}
	return w.flush(ctx)
}
