package caps

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
	"github.com/benchfs/benchfs/metadata/state"
	"github.com/benchfs/benchfs/rpc/wire"
)

const (
	dir, file      = 7, 8
	author, reader = 1, 2
	lease          = 2 * time.Second
)

// fixture is a table with two mounts, a clock and a metadata version.
type fixture struct {
	*Table
	t       *testing.T
	now     time.Time
	version uint64
}

func newFixture(t *testing.T) *fixture {
	f := &fixture{t: t, now: time.Unix(1, 0), version: 100}
	f.Table = New(1, f.version, 1<<30, lease, false, f.now)
	f.Renew(author, 0, f.now)
	f.Renew(reader, 0, f.now)
	return f
}

// change applies a command of the author, and returns the number of revocations that it has to wait for.
func (f *fixture) change(touched ...state.Modification) int {
	f.version++
	for i := range touched {
		touched[i].Version = f.version
	}
	f.Observe(&command.Header{Session: author, Seq: f.version}, touched, f.now)
	return len(f.Outstanding(author, f.version))
}

// drain acknowledges and returns the reader's revocations.
func (f *fixture) drain() (all []wire.Revocation) {
	for page := f.Receive(reader, 0, f.now); len(page) > 0; page = f.Receive(reader, 0, f.now) {
		ack := &wire.StreamRequest{Session: reader}
		for _, r := range page {
			ack.Acks, r.Seq = append(ack.Acks, r.Seq), 0
			all = append(all, r)
		}
		f.Ack(ack, f.now)
	}
	return all
}

func (f *fixture) expect(want ...wire.Revocation) {
	f.t.Helper()
	if got := f.drain(); !slices.Equal(got, want) {
		f.t.Fatalf("revocations = %+v, want %+v", got, want)
	}
}

var (
	write    = state.Modification{Ino: file, Parent: dir, Previous: 50}
	chmod    = state.Modification{Ino: file, Parent: dir, Previous: 50, Auth: true}
	create   = state.Modification{Ino: dir, Dir: true, Name: "new", Previous: 50}
	unlink   = state.Modification{Ino: dir, Dir: true, Name: "old", Child: file, Previous: 50}
	takeRead = wire.Revocation{Ino: file, Take: wire.CapRead}
)

func TestConflicts(t *testing.T) {
	for _, tt := range []struct {
		name   string
		ino    posix.Ino
		held   wire.Caps
		change state.Modification
		want   []wire.Revocation
	}{
		{"write and Read", file, wire.CapAttrs, write, []wire.Revocation{takeRead}},
		{"write and Auth", file, wire.CapName | wire.CapAuth, write, nil},
		{"chmod and Auth", file, wire.CapAuth, chmod, []wire.Revocation{{Ino: file, Take: wire.CapAttrs}}},
		{"chmod and Name", file, wire.CapName, chmod, nil},
		{"create and Read", dir, wire.CapRead, create, []wire.Revocation{{Ino: dir, Name: "new"}}},
		{"create and Auth", dir, wire.CapAuth | wire.CapChildren, create, nil},
		{"unlink and Name", file, wire.CapName, unlink, []wire.Revocation{{Ino: dir, Name: "old"}}},
	} {
		t.Run(tt.name, func(t *testing.T) {
			f := newFixture(t)
			f.Grant(author, tt.ino, tt.held, f.now)
			f.Grant(reader, tt.ino, tt.held, f.now)
			if waits := f.change(tt.change); waits != len(tt.want) {
				t.Errorf("the change waits for %d revocations, want %d", waits, len(tt.want))
			}
			if own := f.Receive(author, 0, f.now); len(own) > 0 {
				t.Errorf("the author received %+v", own)
			}
			f.expect(tt.want...)
		})
	}
}

func TestAckKeepsLaterGrant(t *testing.T) {
	f := newFixture(t)
	f.Grant(reader, file, wire.CapAttrs, f.now)
	f.change(write)
	if f.change(write) != 1 {
		t.Error("a second change does not wait for the outstanding revocation")
	}
	f.Grant(reader, file, wire.CapAttrs, f.now)
	f.expect(takeRead)
	f.change(write)
	f.Grant(reader, file, wire.CapAuth, f.now) // another bit
	f.expect(takeRead)
	f.change(write)
	f.expect()
}

func TestCover(t *testing.T) {
	for name, cover := range map[string]func(*fixture){
		"listing": func(f *fixture) {
			f.Grant(reader, dir, wire.CapChildren, f.now)
			f.Cover(reader, dir, f.version)
		},
		"returned delegation": func(f *fixture) {
			f.change(state.Modification{Ino: dir, Holder: reader, Returned: true})
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			cover(f)
			f.change(state.Modification{Ino: file + 1, Parent: dir, Previous: f.version + 1})
			f.expect()
			f.change(write)
			f.expect(takeRead)
			f.change(unlink)
			f.expect(wire.Revocation{Ino: dir, Name: "old"})
		})
	}
}

// A mount without a lease is neither woken nor waited for, but gets no new one without its revocations.
func TestIdleMount(t *testing.T) {
	f := newFixture(t)
	f.Grant(reader, file, wire.CapAttrs, f.now)
	f.now = f.now.Add(lease + slack)
	urgent, end := f.BeginWait(reader, 0, f.now)
	defer end(f.now)
	if f.change(write) != 0 || f.Grant(reader, file+1, wire.CapAttrs, f.now) != 0 {
		t.Error("the lease is still in force")
	}
	select {
	case <-urgent:
		t.Error("the mount was woken")
	default:
	}
	if page, all := f.Renew(reader, 0, f.now); len(page) != 1 || !all {
		t.Errorf("Renew = %+v, %t", page, all)
	}
	f.RevokeWrite(reader, wire.Revocation{Ino: file, Grant: 1}, f.now)
	<-urgent
}

func TestBackOff(t *testing.T) {
	f := newFixture(t)
	f.Grant(reader, dir, wire.CapAttrs, f.now)
	revocations := 0
	for range 100 {
		f.change(create)
		f.Grant(reader, dir, wire.CapAttrs, f.now)
		revocations += len(f.drain())
	}
	if got := f.Grant(reader, dir, wire.CapAttrs, f.now); got != wire.CapAuth || revocations != maxStrikes+1 {
		t.Errorf("granted %b after %d revocations", got, revocations)
	}
	if _, ok := f.ClearDirectory(reader, dir, f.now); ok {
		t.Error("a directory that another session has just changed may be delegated")
	}
	if f.Grant(author, dir, wire.CapRead, f.now) == 0 || f.Grant(reader, dir, wire.CapRead, f.now.Add(quietTime)) == 0 {
		t.Error("CapRead is refused although nobody else is changing the directory")
	}
}

func TestClearDirectory(t *testing.T) {
	f := newFixture(t)
	f.Grant(reader, dir, wire.CapChildren, f.now)
	f.Cover(reader, dir, f.version)
	for range 2 {
		if waits, ok := f.ClearDirectory(author, dir, f.now); !ok || len(waits) != 1 {
			t.Fatalf("ClearDirectory = %v, %t", waits, ok)
		}
	}
	f.expect(wire.Revocation{Ino: dir, Take: wire.CapAttrs | wire.CapChildren})
	if waits, ok := f.ClearDirectory(author, dir, f.now); !ok || len(waits) != 0 || f.change(write) != 0 {
		t.Errorf("after the acknowledgment, ClearDirectory = %v, %t", waits, ok)
	}
}

// A tree that one host has just built must pass to the next at once.
func TestChangesUnderDelegationAreNoContention(t *testing.T) {
	f := newFixture(t)
	f.change(state.Modification{Ino: dir, Holder: author, Returned: true})
	f.change(state.Modification{Ino: dir, Dir: true, Name: "queued", Holder: author})
	if _, ok := f.ClearDirectory(reader, dir, f.now); !ok {
		t.Error("refused after a change under a delegation")
	}
	f.change(state.Modification{Ino: dir, Dir: true, Name: "synchronous"})
	if _, ok := f.ClearDirectory(reader, dir, f.now); ok {
		t.Error("not refused, although the former holder keeps changing the directory")
	}
}

func TestOpens(t *testing.T) {
	f := newFixture(t)
	if f.Open(reader, 1, file, false, f.now) {
		t.Error("opened an unlinked inode that no session has open")
	}
	f.Open(reader, 3, file, true, f.now)
	f.Open(reader, 1, file, true, f.now)
	if !f.Open(0, 0, file, false, f.now) || f.MayBeOpen(file, 0, reader) {
		t.Error("the open is unknown, or counts for another session")
	}
	for seq, want := range []bool{true, true, true, true, false} {
		f.UpdateOpens(&wire.KeepAliveRequest{Session: reader, Closed: []posix.Ino{file}, OpenSeq: uint64(seq)}, f.now)
		if got := f.MayBeOpen(file, 0, 0); got != want {
			t.Errorf("open after a close of the opens below %d = %t, want %t", seq, got, want)
		}
	}
}

// Until a mount has acknowledged the revocation, it may have opened a file without telling.
func TestUnacknowledgedRevocationPins(t *testing.T) {
	f := newFixture(t)
	f.Grant(reader, file, wire.CapAttrs, f.now)
	if !f.MayBeOpen(file, f.version+1, 0) {
		t.Error("not pinned before the table has seen the removal")
	}
	f.now = f.now.Add(time.Hour)
	f.change(chmod)
	if !f.MayBeOpen(file, f.version, 0) {
		t.Error("not pinned before the acknowledgment")
	}
	f.drain()
	if f.MayBeOpen(file, f.version, 0) {
		t.Error("still pinned")
	}
}

func TestMemoryIsBounded(t *testing.T) {
	f := newFixture(t)
	f.Grant(reader, dir, wire.CapChildren, f.now) // and then it dies
	f.Cover(reader, dir, f.version)
	f.now = f.now.Add(time.Hour)
	for i := range 2 * maxQueued {
		f.change(state.Modification{Ino: dir, Name: fmt.Sprint(i), Child: posix.Ino(100 + i)},
			state.Modification{Ino: posix.Ino(100 + i), Parent: dir, Previous: 1, Auth: true})
	}
	if n := len(f.holders[reader].queue); n > maxQueued+3 || !f.MayBeOpen(100+2*maxQueued-1, 0, 0) {
		t.Errorf("%d revocations are queued, or an omitted one leaves its file unpinned", n)
	}
	if _, all := f.Renew(reader, 0, f.now); all || f.HasLease(reader, f.now) {
		t.Error("a lease came with a part of the revocations")
	}
	f.End(reader)
	f.End(author)
	if f.holdings != 0 || len(f.inodes) != 0 || f.resets != 0 {
		t.Errorf("left: %d holdings, %d inodes, %d resets", f.holdings, len(f.inodes), f.resets)
	}
}

// The reader has only CapName, so nothing of it conflicts with what follows the removal of that name.
func TestLaterChangesWaitForRemovedName(t *testing.T) {
	const third = 3
	f := newFixture(t)
	f.Grant(reader, file, wire.CapName, f.now)
	f.change(unlink)
	f.End(author) // its own holding is not the point
	f.Renew(third, 0, f.now)
	count := func() [4]int {
		delegation, _ := f.ClearDirectory(third, dir, f.now.Add(quietTime))
		return [4]int{
			f.change(state.Modification{Ino: dir, Name: "old"}), len(delegation),
			len(f.OutstandingAt(0, f.now, command.At{Dir: dir, Path: "old"})), f.change(create),
		}
	}
	if got := count(); got != [4]int{1, 1, 1, 0} {
		t.Errorf("a create, a delegation, a failed create and another name wait for %v", got)
	}
	f.drain()
	if count() != [4]int{} {
		t.Errorf("after the acknowledgment they wait for %v", count())
	}
}

func TestRemovalIsConfirmedOnlyForOthers(t *testing.T) {
	f := newFixture(t)
	countWaits := func(session uint64, name string) int {
		return len(f.OutstandingAt(session, f.now, command.At{Dir: dir, Path: name}))
	}
	if f.change(unlink)+countWaits(author, "old")+countWaits(reader, "other")+len(f.Receive(author, 0, f.now)) != 0 {
		t.Fatal("a removal that no other client has looked at causes a wait or a message")
	}
	if countWaits(reader, "old") != 1 || countWaits(reader, AllNames) != 1 {
		t.Fatal("a lookup or a listing does not wait for the author")
	}
	if sent := f.Receive(author, 0, f.now); len(sent) != 1 || sent[0].Name != wire.OwnRemovals {
		t.Fatalf("the author has received %+v, want one request for a confirmation", sent)
	}
	f.now = f.now.Add(wire.DentryLifetime)
	if countWaits(reader, "old") != 0 {
		t.Fatal("a silent author delays a lookup for longer than its dentry lasts")
	}
}
