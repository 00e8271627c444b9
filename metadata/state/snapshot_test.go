package state

import (
	"bytes"
	"encoding/binary"
	"errors"
	"flag"
	"hash/crc32"
	"os"
	"testing"

	"github.com/benchfs/benchfs/internal/cluster/placement"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/posix"
	"github.com/benchfs/benchfs/metadata/command"
)

var update = flag.Bool("update", false, "write the golden snapshot anew")

// sample has something of everything that a snapshot can hold.
func sample(t *testing.T) *machine {
	m := newMachine()
	m.do(command.Header{}, &command.JoinNode{Node: placement.Node{ID: "n", Addr: "a:1", HTTPAddr: "a:2", Instance: 3}, Bytes: 1 << 40})
	c := newClient(t, m)
	c.must(&command.Mkdir{At: root("dir"), Mode: 0o755})
	c.must(&command.Symlink{At: root("dir/link"), Target: "../file"})
	f := c.must(&command.Create{At: root("file"), Mode: 0o644, Write: true}).Attr
	c.must(&command.SetXattr{At: root("file"), Name: "user.note", Value: []byte("hello")})
	c.report(command.Written{Ino: f.Ino, End: 1 << 20, Blocks: 2048, Mtime: 5000, Version: f.Version})
	c.must(&command.SetAttr{At: root("file"), Mask: command.SetSize, Size: 10})
	c.must(&command.Create{At: root("gone"), Write: true, Append: true})
	c.must(&command.Unlink{At: root("gone")})
	newClient(t, m).do(&command.Mkdir{At: root("dir")})
	return m
}

// TestSnapshotGolden pins the format: what was written must be readable for ever, and is written the same way.
func TestSnapshotGolden(t *testing.T) {
	const file = "testdata/v1.snapshot"
	got := encode(t, sample(t).Freeze())
	if *update {
		if err := os.WriteFile(file, got, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	want, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(got, want) {
		t.Errorf("the format has changed: %d bytes, were %d", len(got), len(want))
	}
	s, err := Read(bytes.NewReader(want))
	if err != nil {
		t.Fatal(err)
	}
	if fault := verify(s); fault != "" {
		t.Error(fault)
	}
	if !bytes.Equal(encode(t, s.Freeze()), want) {
		t.Error("what was read is written differently")
	}
}

func TestDamagedSnapshot(t *testing.T) {
	good := encode(t, sample(t).Freeze())
	for i := 0; i < len(good); i += 5 {
		if _, err := Read(bytes.NewReader(good[:i])); err == nil {
			t.Errorf("cut at byte %d: no error", i)
		}
		bad := bytes.Clone(good)
		bad[i] ^= 0x10
		if _, err := Read(bytes.NewReader(bad)); err == nil {
			t.Errorf("damaged at byte %d: no error", i)
		}
	}
	if _, err := Read(bytes.NewReader(append([]byte("somethingelse"), good...))); !errors.Is(err, codec.ErrMalformed) {
		t.Errorf("another file: %v", err)
	}
}

type brokenWriter struct{ left int }

func (w *brokenWriter) Write(p []byte) (int, error) {
	if w.left -= len(p); w.left < 0 {
		return 0, os.ErrClosed
	}
	return len(p), nil
}

func TestSnapshotWriteError(t *testing.T) {
	s := sample(t).Freeze()
	for left := 0; left < len(encode(t, s)); left += 50 {
		if _, err := s.WriteTo(&brokenWriter{left}); !errors.Is(err, os.ErrClosed) {
			t.Fatalf("disk full after %d bytes: %v", left, err)
		}
	}
}

// seal gives a snapshot's blocks the checksums they need to be looked into.
func seal(b []byte) []byte {
	head := len(snapshotMagic) + 4
	if len(b) < head {
		return b
	}
	b = bytes.Clone(b)
	for at := head; at+8 <= len(b); {
		n := min(int(binary.LittleEndian.Uint32(b[at:])), len(b)-at-8)
		if n < 0 {
			break
		}
		binary.LittleEndian.PutUint32(b[at:], uint32(n))
		binary.LittleEndian.PutUint32(b[at+4:], crc32.Checksum(b[at+8:at+8+n], castagnoli))
		at += 8 + n
	}
	return b
}

// FuzzRead looks for snapshots that are read and then make trouble.
func FuzzRead(f *testing.F) {
	if b, err := os.ReadFile("testdata/v1.snapshot"); err == nil {
		f.Add(b)
	}
	f.Add(encode(f, New(testLayout).Freeze()))
	f.Fuzz(func(t *testing.T, b []byte) {
		s, err := Read(bytes.NewReader(seal(b)))
		if err != nil {
			return
		}
		once := encode(t, s.Freeze())
		again, err := Read(bytes.NewReader(once))
		if err != nil || !bytes.Equal(encode(t, again.Freeze()), once) {
			t.Fatalf("what was read cannot be written: %v", err)
		}
		use(&machine{State: s})
	})
}

// use touches everything that a state holds.
func use(m *machine) {
	var inos []posix.Ino
	m.inodes.all(func(n *inode) bool {
		inos = append(inos, n.Ino)
		return len(inos) < 100
	})
	for _, ino := range inos {
		m.ReadDir(ino, &posix.Cred{}, "", 10, true)
		m.Lookup(command.At{Dir: ino, Path: "dir/link/../x"}, false, &posix.Cred{UID: 5}, posix.R)
		m.do(command.Header{}, &command.Rename{Old: root("dir"), New: command.At{Dir: ino, Path: "y"}})
		m.do(command.Header{}, &command.SetAttr{At: command.At{Dir: ino}, Mask: command.SetMode | command.SetSize})
	}
	m.Trims()
	m.Unsettled()
	m.do(command.Header{}, &command.JoinNode{Node: placement.Node{ID: "x"}})
	for _, s := range m.Sessions() {
		m.do(command.Header{Session: s.ID, Seq: 1 << 60, Acked: 1 << 50}, &command.SessionEnd{Sessions: []uint64{s.ID}})
	}
	m.do(command.Header{}, &command.Collected{Inos: inos})
}
