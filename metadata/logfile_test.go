package metadata

import (
	"errors"
	"fmt"
	"os"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/benchfs/benchfs/internal/vfs"
	"github.com/benchfs/benchfs/internal/vfs/memfs"
)

// TestDamagedLog flips a bit at many places of the log. Whatever a start makes of it, no acknowledged file may be missing
// without a word. Only the very last write cannot be told from one that a crash cut off.
func TestDamagedLog(t *testing.T) {
	c := newCluster(t, 1, func(cfg *Config) { cfg.SnapshotBytes, cfg.logBytes = 1<<30, 512 })
	n := c.nodes[0]
	const files = 20
	for i := range files {
		c.create(fmt.Sprint(i + 1))
	}
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
	told := 0
	names := must(n.disk.ReadDir("metadata/log"))
	for i, e := range names {
		name := "metadata/log/" + e.Name()
		log := must(vfs.ReadFile(n.disk, name))
		end := int(must(readFrames(log, func(int64, int, *record) {})))
		for at := 0; at < end; at += 37 {
			disk := n.disk.Crash(0)
			f := must(disk.OpenFile(name, os.O_RDWR, 0))
			must(f.WriteAt([]byte{log[at] ^ 4}, int64(at)))
			if err := f.Close(); err != nil {
				t.Fatal(err)
			}
			lost, err := startDamaged(t, disk, files)
			if lastWrite := i == len(names)-1 && at > end-200; err == nil && lost > 0 && !lastWrite {
				t.Fatalf("byte %d of %d of file %d: %d files are missing and nobody says so", at, end, i, lost)
			}
			if errors.Is(err, ErrDamaged) {
				told++
			}
		}
	}
	if len(names) < 3 || told == 0 {
		t.Errorf("damage was noticed %d times in %d files", told, len(names))
	}
}

// FuzzFrames reads log files of any content. Where one ends, another write must be readable.
func FuzzFrames(f *testing.F) {
	first, _ := appendFrame(nil, 0, &record{Log: raft.Log{Index: 1, Term: 1, Data: []byte("data")}})
	second, _ := appendFrame(nil, int64(len(first)), &record{Log: raft.Log{Index: 1}, cut: true})
	f.Add(first)
	f.Add(append(first, second...))
	f.Fuzz(func(t *testing.T, b []byte) {
		b = append(b, zeros[:aligned(int64(len(b)))-int64(len(b))]...)
		before := 0
		end, err := readFrames(b, func(int64, int, *record) { before++ })
		if err != nil {
			return
		}
		next, _ := appendFrame(b[:end:end], end, &record{})
		after := 0
		if _, err := readFrames(next, func(int64, int, *record) { after++ }); err != nil || after != before+1 {
			t.Errorf("%d records, then %d, %v", before, after, err)
		}
	})
}

// startDamaged returns how many of the files are missing after a start from disk, or the error that prevents one.
func startDamaged(t *testing.T, disk *memfs.FS, files int) (lost int, err error) {
	s, err := Open(deadline(t), Config{Dir: "metadata", FS: disk, Node: onlyNode, Transport: newLoopback()})
	if err != nil {
		return 0, err
	}
	defer s.Close() // the disk is thrown away
	if _, err := s.waitLeading(deadline(t)); err != nil {
		return 0, errors.Join(err, s.Err())
	}
	var names []string
	for i := range files {
		names = append(names, fmt.Sprint(i+1))
	}
	missing, err := (&testNode{Service: s}).missing(Linearizable, names...)
	return len(missing), err
}
