package chaos

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"syscall"
	"testing"
	"time"
)

// After one full disk has made appends fail, their files can still be read and truncated. The refused
// data does not return once there is space again.
func TestRefusedAppendLeavesFileUsable(t *testing.T) {
	simulateStalledWriter(t, 3, 3, func(s *stalledWriter) {
		const files, size = 8, chunkBytes / 2 // enough files for every position in a chain
		for i := range files {
			s.must(s.writer.WriteFile(fmt.Sprint(i), repeat('a', size), 0o644))
		}
		expect := func(i int, want []byte) {
			t.Helper()
			if got, err := s.other.ReadFile(fmt.Sprint(i)); err != nil || !bytes.Equal(got, want) {
				t.Fatalf("file %d holds %s, %v; want %s", i, describeRuns(got), err, describeRuns(want))
			}
		}
		s.Nodes[0].FillDisk()
		filler := s.open(s.writer, os.O_APPEND)
		for _, n := range []int{chunkBytes, 4096} { // use up the preallocated space
			for err := error(nil); err == nil; {
				_, err = filler.Write(repeat('f', n))
			}
		}
		for i := range files {
			f, err := s.writer.OpenFile(fmt.Sprint(i), os.O_WRONLY|os.O_APPEND, 0)
			s.must(err)
			if _, err := f.Write(repeat('b', 2*chunkBytes)); !errors.Is(err, syscall.ENOSPC) {
				t.Fatalf("append: %v, want ENOSPC", err)
			}
			expect(i, repeat('a', size))
		}
		for i := range files {
			s.must(s.other.Truncate(fmt.Sprint(i), 100))
			s.must(s.other.Truncate(fmt.Sprint(i), 2*chunkBytes))
		}
		s.Nodes[0].Recover()
		time.Sleep(5 * time.Second)
		s.Nodes[1].Stop()
		for i := range files {
			expect(i, append(repeat('a', 100), repeat(0, 2*chunkBytes-100)...))
		}
	})
}

// A write that a full replica has refused is not visible, because a failover would undo it.
func TestRefusedWriteIsNotVisible(t *testing.T) {
	simulateStalledWriter(t, 3, 3, func(s *stalledWriter) {
		const refusals = 16 // enough for every position in a chain
		f := s.open(s.writer, 0)
		s.must(f.Truncate(1 << 30))
		s.Nodes[0].FillDisk()
		time.Sleep(3 * time.Second) // until the cluster map has the news
		var refused []int64
		for off := int64(chunkBytes); len(refused) < refusals && off < 1<<30; off += chunkBytes {
			if _, err := f.WriteAt(repeat('b', chunkBytes), off); errors.Is(err, syscall.ENOSPC) {
				refused = append(refused, off)
			} else {
				s.must(err)
			}
		}
		if len(refused) < refusals {
			t.Fatalf("only %d writes were refused", len(refused))
		}
		reader, got := s.open(s.other, 0), make([]byte, chunkBytes)
		for _, off := range refused {
			if _, err := reader.ReadAt(got, off); err != nil || !bytes.Equal(got, repeat(0, chunkBytes)) {
				t.Errorf("offset %d holds %s, %v; want a hole", off, describeRuns(got), err)
			}
		}
	})
}
