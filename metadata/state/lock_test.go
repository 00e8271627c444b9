package state

import (
	"bytes"
	"fmt"
	"strings"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

// TestLocks runs scripts of "OWNER TYPE START END", where TYPE is r, w or u, or R, W and U for flock(2)'s. Odd owners belong to the
// first session, even ones to the second. left has what is locked in the end.
func TestLocks(t *testing.T) {
	for _, tt := range []struct {
		script string
		want   syscall.Errno // of the last one
		left   string
	}{
		{"1 w 0 9", 0, "1w0-9"},
		{"1 w 0 9; 2 r 9 9", syscall.EBUSY, "1w0-9"},
		{"1 w 0 9; 3 r 0 0", syscall.EBUSY, "1w0-9"},
		{"1 w 0 9; 2 w 10 19", 0, "1w0-9 2w10-19"},
		{"1 r 0 9; 2 r 5 19", 0, "1r0-9 2r5-19"},
		{"1 r 0 9; 2 r 5 19; 1 w 0 4", 0, "1w0-4 1r5-9 2r5-19"},
		{"1 r 0 9; 2 r 5 19; 1 w 0 5", syscall.EBUSY, "1r0-9 2r5-19"},
		{"1 w 0 9; 1 u 3 5", 0, "1w0-2 1w6-9"},
		{"1 w 0 9; 1 r 3 5", 0, "1w0-2 1r3-5 1w6-9"},
		{"1 w 0 9; 1 w 10 19", 0, "1w0-19"},
		{"1 w 0 4; 1 w 10 19; 1 w 5 9", 0, "1w0-19"},
		{"1 w 0 4; 1 r 5 9", 0, "1w0-4 1r5-9"},
		{"1 w 0 9; 1 u 0 9; 2 w 0 9", 0, "2w0-9"},
		{"1 w 5 9223372036854775807; 1 u 9 9", 0, "1w5-8 1w10-9223372036854775807"},
		{"1 W 0 9; 2 w 0 9", 0, "1W0-9 2w0-9"},
		{"1 W 0 9; 2 R 0 9", syscall.EBUSY, "1W0-9"},
		{"1 W 0 9; 1 w 0 9; 1 u 0 9", 0, "1W0-9"},
		{"1 w 5 4", syscall.EINVAL, ""},
		{"1 w -1 4", syscall.EINVAL, ""},
	} {
		t.Run(tt.script, func(t *testing.T) {
			m := newMachine()
			var sessions [2]uint64
			for i := range sessions {
				sessions[i] = m.do(command.Header{}, &command.SessionOpen{}).Session
			}
			ino := m.do(command.Header{}, &command.Create{At: root("f"), Exclusive: true}).Attr.Ino
			var last syscall.Errno
			for line := range strings.SplitSeq(tt.script, ";") {
				c := command.Lock{Ino: ino}
				var kind string
				if _, err := fmt.Sscan(line, &c.Owner, &kind, &c.Start, &c.End); err != nil {
					t.Fatal(err)
				}
				c.Type, c.Flock = uint8(strings.Index("urw", strings.ToLower(kind))), kind < "a"
				last = m.do(command.Header{Session: sessions[(c.Owner+1)%2]}, &c).Errno
			}
			if got := locked(m); last != tt.want || got != tt.left {
				t.Errorf("%v, left %q, want %v, %q", last, got, tt.want, tt.left)
			}
			var b bytes.Buffer
			if _, err := m.Freeze().WriteTo(&b); err != nil {
				t.Fatal(err)
			}
			again, err := Read(&b)
			if err != nil {
				t.Fatal(err)
			}
			if got := locked(&machine{State: again}); got != tt.left {
				t.Errorf("a snapshot holds %q, want %q", got, tt.left)
			}
			m.do(command.Header{}, &command.SessionEnd{Sessions: sessions[:]})
			if got := locked(m); got != "" {
				t.Errorf("%q has outlived its sessions", got)
			}
		})
	}
}

func locked(m *machine) string {
	var all []string
	m.locks.Scan(func(l lock) bool {
		kind := "urw"[l.Type : l.Type+1]
		if l.Flock {
			kind = strings.ToUpper(kind)
		}
		all = append(all, fmt.Sprintf("%d%s%d-%d", l.Owner, kind, l.Start, l.End))
		return true
	})
	return strings.Join(all, " ")
}

// TestLocksGoWithTheirFile removes a locked file.
func TestLocksGoWithTheirFile(t *testing.T) {
	m := newMachine()
	h := command.Header{Session: m.do(command.Header{}, &command.SessionOpen{}).Session}
	ino := m.do(h, &command.Create{At: root("f"), Exclusive: true}).Attr.Ino
	m.do(h, &command.Lock{Ino: ino, Type: command.WriteLock, End: posix.FileSizeMax})
	m.do(h, &command.Unlink{At: root("f")})
	m.do(command.Header{}, &command.Collected{Inos: []posix.Ino{ino}})
	if got := locked(m); got != "" {
		t.Errorf("%q is left of a file that is gone", got)
	}
}
