package posix

import (
	"bytes"
	"reflect"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/base/codec"
)

func TestAttrCoding(t *testing.T) {
	a := Attr{
		Ino: 1, Mode: 2, Nlink: 3, UID: 4, GID: 5, Rdev: 6, Writing: true, Size: -7, Blocks: 8,
		Atime: 9, Mtime: -10, Ctime: 11, Btime: 12, Version: 13,
	}
	var decoded Attr
	if err := codec.Decode(codec.Append(nil, &a), &decoded); err != nil || decoded != a {
		t.Errorf("round trip of %+v = %+v, %v", a, decoded, err)
	}
	c := Cred{UID: 1, GID: 2, Groups: []uint32{3, 4}}
	var cred Cred
	if err := codec.Decode(codec.Append(nil, &c), &cred); err != nil || !reflect.DeepEqual(c, cred) {
		t.Errorf("round trip of %+v = %+v, %v", c, cred, err)
	}
	d := Dirent{Name: "a", Ino: 2, Type: 3}
	var dirent Dirent
	if err := codec.Decode(codec.Append(nil, &d), &dirent); err != nil || d != dirent {
		t.Errorf("round trip of %+v = %+v, %v", d, dirent, err)
	}
}

func TestUpdateMtime(t *testing.T) {
	for _, tt := range []struct {
		name                string
		mtime, ctime, write Time
		wantM, wantC        Time
	}{
		{"newer", 10, 10, 20, 20, 20},
		{"older than the last write", 30, 30, 20, 30, 30},
		{"mtime set to the past", 5, 30, 40, 40, 40},
		{"mtime set to the future", 99, 30, 40, 40, 40},
		{"mtime set to the future, slow clock", 99, 30, 20, 20, 30},
	} {
		a := Attr{Mtime: tt.mtime, Ctime: tt.ctime}
		a.UpdateMtime(tt.write)
		if a.Mtime != tt.wantM || a.Ctime != tt.wantC {
			t.Errorf("%s: mtime %d, ctime %d, want %d, %d", tt.name, a.Mtime, a.Ctime, tt.wantM, tt.wantC)
		}
	}
}

// FuzzACL parses and uses untrusted ACL attribute values.
func FuzzACL(f *testing.F) {
	f.Add(ACL{
		{ACLUserObj, 7, noID}, {ACLUser, 5, 1001}, {ACLGroupObj, 5, noID}, {ACLMask, 5, noID}, {ACLOther, 0, noID},
	}.Bytes())
	f.Add([]byte{2, 0, 0, 0})
	f.Fuzz(func(t *testing.T, b []byte) {
		l, e := ParseACL(b)
		if e != 0 || l == nil {
			return
		}
		if decoded, e := ParseACL(l.Bytes()); e != 0 || !reflect.DeepEqual(l, decoded) {
			t.Fatalf("round trip of %v = %v, %v", l, decoded, e)
		}
		access, m := l.Inherit(syscall.S_IFREG | 0o666)
		if perm, _ := l.WithMode(m).Mode(); perm != m.Perm() {
			t.Errorf("mode after chmod %#o = %#o", m, perm)
		}
		if access != nil && !access.valid() {
			t.Errorf("default ACL %v yields invalid access ACL %v", l, access)
		}
		(&Cred{UID: 1001, GID: 5}).CanAccess(&Attr{Mode: m}, l, R)
		if !bytes.Equal(l.Bytes()[:4], b[:4]) {
			t.Error("format version changed in the round trip")
		}
	})
}
