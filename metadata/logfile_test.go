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

// TestCorruptLog flips bits throughout the log. Startup must either fail or recover every
// acknowledged file. The exception is the last write, where corruption is indistinguishable from a
// torn write.
func TestCorruptLog(t *testing.T) {
	c := newCluster(t, 1, func(cfg *Config) { cfg.SnapshotBytes, cfg.segmentBytes = 1<<30, 512 })
	n := c.nodes[0]
	const files = 20
	for i := range files {
		c.create(fmt.Sprint(i + 1))
	}
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
	detected := 0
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
			lost, err := countLostFiles(t, disk, files)
			if lastWrite := i == len(names)-1 && at > end-200; err == nil && lost > 0 && !lastWrite {
				t.Fatalf("byte %d of %d of segment %d: %d files silently lost", at, end, i, lost)
			}
			if errors.Is(err, ErrDamaged) {
				detected++
			}
		}
	}
	if len(names) < 3 || detected == 0 {
		t.Errorf("corruption detected %d times in %d segments", detected, len(names))
	}
}

// FuzzFrames parses arbitrary segments. A record appended at the reported end must be readable.
func FuzzFrames(f *testing.F) {
	first, _ := appendFrame(nil, 0, &record{Log: raft.Log{Index: 1, Term: 1, Data: []byte("data")}})
	second, _ := appendFrame(nil, int64(len(first)), &record{Log: raft.Log{Index: 1}, truncate: true})
	f.Add(first)
	f.Add(append(first, second...))
	f.Fuzz(func(t *testing.T, b []byte) {
		b = append(b, zeros[:alignUp(int64(len(b)))-int64(len(b))]...)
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

// countLostFiles starts a node from disk and returns the number of missing files, or the startup
// error.
func countLostFiles(t *testing.T, disk *memfs.FS, files int) (lost int, err error) {
	s, err := Open(testContext(t), Config{Dir: "metadata", FS: disk, Node: soloNode, Transport: newLoopback()})
	if err != nil {
		return 0, err
	}
	defer s.Close() // the disk is discarded
	if _, err := s.waitForLeadership(testContext(t)); err != nil {
		return 0, errors.Join(err, s.Err())
	}
	var names []string
	for i := range files {
		names = append(names, fmt.Sprint(i+1))
	}
	missing, err := (&testNode{Service: s}).missingFiles(Linearizable, names...)
	return len(missing), err
}
