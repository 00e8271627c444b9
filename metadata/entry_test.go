package metadata

import (
	"errors"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

func entryOf(now posix.Time, commands ...*command.Entry) []byte {
	b := make([]byte, headBytes)
	for _, e := range commands {
		b = codec.Append(b, e)
	}
	seal(b, len(commands), now)
	return b
}

func testMachine(t testing.TB, failed *error) *machine {
	m := newMachine()
	m.grown, m.applied = func() {}, func([]byte, []command.Result) {}
	m.founded = func(bool) error { return nil }
	m.onFail = func(err error) { *failed = err }
	f := codec.Append(make([]byte, headBytes), &founding{"test", placement.Layout{ChunkBytes: 4096, Replicas: 1}, false})
	seal(f, 0, 0)
	m.Apply(&raft.Log{Index: 1, Data: f})
	if m.at.Load().Cluster != "test" {
		t.Fatal("cluster not founded")
	}
	return m
}

// TestDamagedEntry changes each byte of a log entry in turn. The machine must stop, and apply nothing that follows.
func TestDamagedEntry(t *testing.T) {
	good := entryOf(1, create("a"))
	for i := range good {
		var failed error
		m := testMachine(t, &failed)
		bad := append([]byte(nil), good...)
		bad[i] ^= 0x10
		m.Apply(&raft.Log{Index: 2, Data: bad})
		if !errors.Is(failed, ErrDamaged) {
			t.Fatalf("byte %d changed: %v, want %v", i, failed, ErrDamaged)
		}
		if m.Apply(&raft.Log{Index: 3, Data: good}) != nil || m.at.Load().Index() > 1 {
			t.Fatalf("byte %d changed: the entry behind was applied", i)
		}
		if _, err := m.Snapshot(); err == nil {
			t.Fatal("snapshot of a state that lacks an entry")
		}
	}
}

// TestTimeNeverGoesBack applies an entry of a leader whose clock is behind that of the one before.
func TestTimeNeverGoesBack(t *testing.T) {
	var failed error
	m := testMachine(t, &failed)
	var got []posix.Time
	for i, now := range []posix.Time{100, 50, 150} {
		r := m.Apply(&raft.Log{Index: uint64(i + 2), Data: entryOf(now, create(string(rune('a'+i))))}).([]command.Result)
		got = append(got, r[0].Attr.Mtime)
	}
	if got[0] != 100 || got[1] != 100 || got[2] != 150 || failed != nil {
		t.Errorf("times %v, %v, want 100, 100, 150", got, failed)
	}
}

// FuzzEntry applies whatever the checksum would let through.
func FuzzEntry(f *testing.F) {
	f.Add(uint32(2), entryOf(1, create("a"), create("b"))[headBytes:])
	f.Add(uint32(0), codec.Append(nil, &founding{"other", placement.Layout{}, false}))
	f.Fuzz(func(t *testing.T, count uint32, body []byte) {
		var failed error
		m := testMachine(t, &failed)
		b := append(make([]byte, headBytes), body...)
		seal(b, int(count), 1)
		answer := m.Apply(&raft.Log{Index: 2, Data: b})
		if results, _ := answer.([]command.Result); failed == nil && len(results) != int(count) {
			t.Errorf("%d results for %d commands", len(results), count)
		}
	})
}
