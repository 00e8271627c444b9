package session

import (
	"context"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/base/backoff"
	"github.com/benchfs/benchfs/internal/base/memstore"
	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/volume/route"
	"github.com/benchfs/benchfs/rpc/wire"
)

// Records is what a client leaves for the process that replaces it if it is killed. The zero value keeps nothing.
type Records struct {
	// Sessions has the ID of each session, and until when the kernel may cache under its lease.
	Sessions *memstore.Table
	// Changes has the name and the inode of each change that is acknowledged but not stored, as in a [command.At]. One
	// that fails keeps its record.
	Changes *memstore.Table
}

// leaseSlack allows for the kernel, which starts a timeout only when the calling thread wakes up. The leader waits as
// much longer for a silent mount.
const leaseSlack = time.Second

// readHostClock returns a monotonic time that all processes of the host agree on.
func readHostClock() time.Duration {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &now) // the arguments are valid
	return time.Duration(now.Nano())
}

// recordLease must precede the use of a lease. The caller holds s.renewing.
func (s *Session) recordLease(lease time.Duration) {
	s.env.Records.Sessions.Replace(&s.record, "", s.ID, uint64(readHostClock()+lease+leaseSlack))
}

// EndDead ends sessions from [Records] in the name of their dead client. What they hold does not become suspect, so
// the caller must have reported the lost changes. The leader recovers the sizes of their files.
func (e *Env) EndDead(ctx context.Context, sessions []memstore.Record) error {
	// Once a session has ended, other clients no longer wait for its lease, under which the kernel still serves names
	// and attributes. A session can have two records, so all are awaited first.
	for _, r := range sessions {
		if !backoff.Sleep(ctx, time.Duration(r.Numbers[1])-readHostClock()) {
			return ctx.Err()
		}
	}

	// The command needs no sequence number. If the session has ended already, it only gets ESTALE.
	for _, r := range sessions {
		id := r.Numbers[0]
		end := &command.Entry{Header: command.Header{Session: id}, Cmd: &command.SessionEnd{Sessions: []uint64{id}}}
		_, err := route.CallLeader(ctx, e.Cluster, wire.Mutate(command.KindSessionEnd), end)
		if err != nil && !route.IsErrno(err, syscall.ESTALE) {
			return err
		}
		e.Records.Sessions.Delete(r.Ref)
	}
	return nil
}

// opRecord is an entry in Records.Changes of the operation with an index in its batch.
type opRecord struct {
	index int
	ref   memstore.Ref
}

func (p Pending) addRecords() {
	if changes := p.q.env.Records.Changes; changes != nil {
		for _, at := range command.Paths(p.ops[p.index].Cmd) {
			p.records = append(p.records, opRecord{p.index, changes.Add(at.Path, uint64(at.Dir))})
		}
	}
}

// deleteRecords must precede the closing of b.applied, so that nothing counts as lost after an fsync.
func (q *Queue) deleteRecords(b *batch) {
	for _, r := range b.records {
		if b.errs[r.index] == nil {
			q.env.Records.Changes.Delete(r.ref)
		}
	}
	b.records = nil
}
