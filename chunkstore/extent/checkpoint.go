package extent

import (
	"bufio"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/internal/base/failpoint"
	"github.com/benchfs/benchfs/internal/base/vfs"
	"github.com/benchfs/benchfs/internal/model/chunkmeta"
)

const (
	// A checkpoint is written and read in frames of about targetFrameBytes, so it never has to fit in memory.
	// maxFrameBytes keeps a corrupt length from causing a huge allocation. It leaves ample space for the one chunk
	// by which a frame can exceed its target.
	targetFrameBytes = 1 << 20
	maxFrameBytes    = 64 << 20

	// historyRetention is how long an idle chunk keeps request IDs. Clients stop retrying much
	// sooner.
	historyRetention = 10 * time.Minute
)

var (
	beforeRotate  = failpoint.New("chunk.log.before-rotate")
	afterRotate   = failpoint.New("chunk.log.after-rotate")
	beforeInstall = failpoint.New("chunk.checkpoint.before-install")
	afterInstall  = failpoint.New("chunk.checkpoint.after-install")
)

func checkpointName(generation uint64) string { return fmt.Sprintf("checkpoint-%08d", generation) }

// checkpointFrame is one frame of a checkpoint file, holding a batch of chunks.
type checkpointFrame struct {
	Chunks []record
	Total  int64 // total chunk count in the final frame; -1 in the others

	each func(*record) error // receives each decoded chunk; decoding does not fill Chunks
	err  error               // first error from each
}

// Code implements [codec.Message].
func (p *checkpointFrame) Code(c *codec.Coder) {
	codec.Int(c, &p.Total)
	if !c.Decoding() {
		codec.Messages(c, &p.Chunks)
		return
	}
	var n int
	codec.Int(c, &n)
	for r := (record{}); n > 0 && c.Err() == nil && p.err == nil; n-- {
		r = record{}
		r.Code(c)
		if c.Err() == nil {
			p.err = p.each(&r)
		}
	}
}

// checkpoint writes the index to a file so that recovery can skip older journal files.
//
// The checkpoint is fuzzy: concurrent mutations may appear in it as well as in the new journal
// file. This is safe because replaying a record is idempotent, provided that all later records are
// replayed too.
func (s *Store) checkpoint() error {
	s.maintenanceMu.Lock()
	defer s.maintenanceMu.Unlock()

	// Rotate first. Each mutation is then either in the index before we read it, or in the new journal file.
	generation, err := s.rotateJournal()
	if err != nil {
		return fmt.Errorf("rotate journal to generation %d: %w", generation, err)
	}

	// A failure from here on needs no undoing. Recovery starts at the previous checkpoint and replays both journal
	// files, and load removes the temporary file.
	name := filepath.Join(s.dir, checkpointName(generation))
	size, err := s.writeIndex(name + ".tmp")
	if err != nil {
		return err
	}

	// The checkpoint may include mutations whose data is not durable yet. Recovery can drop such a mutation from
	// the journal, but not from a checkpoint, so they must be flushed before the checkpoint gets its name.
	if err := s.flushWithMark(); err != nil {
		return err
	}
	if err := beforeInstall.Pass(); err != nil {
		return err
	}
	if err := s.fsys.Rename(name+".tmp", name); err != nil {
		return err
	}

	// Older files may be removed only once the rename is durable, or power loss could leave none of them.
	if err := s.fsys.SyncDir(s.dir); err != nil {
		return err
	}
	if err := afterInstall.Pass(); err != nil {
		return err
	}
	s.checkpoints = append(s.checkpoints, generation)
	s.checkpointBytes = size
	return s.pruneCheckpoints()
}

// rotateJournal makes all existing records durable and switches to a new journal file.
func (s *Store) rotateJournal() (generation uint64, err error) {
	// Writers are blocked during the flush below. Flushing most of the data first keeps that short.
	if err := s.Sync(context.Background()); err != nil {
		return 0, err
	}

	// A flush uses the journal's file without its mutex, so none may run while we replace and close that file.
	// Creating the new one is slow, but blocks no writer, and its failure leaves the store usable.
	s.flusher.running.Lock()
	defer s.flusher.running.Unlock()
	generation = s.journal.generation + 1
	f, err := s.journal.createFile(generation)
	if err != nil {
		return generation, err
	}

	// Recovery verifies data only for the last journal file, and takes a gap in an earlier one for corruption. So
	// no record may be appended between the final flush and the switch. After an error in either step, we do not
	// know what is on disk, and the store fails.
	s.journal.mu.Lock()
	defer s.journal.mu.Unlock()
	if s.journal.failed != nil {
		return generation, errors.Join(s.journal.failed, f.Close())
	}
	old := s.journal.file
	if err := beforeRotate.Pass(); err != nil {
		return generation, s.journal.failLocked(err)
	}
	if err := s.flushFiles(); err != nil {
		return generation, s.journal.failLocked(err)
	}
	if err := s.journal.switchFile(f, generation); err != nil {
		return generation, s.journal.failLocked(err)
	}
	if err := afterRotate.Pass(); err != nil {
		return generation, s.journal.failLocked(err)
	}

	// The old file needs no final flush mark, because the new file's header tells recovery where it must end.
	s.flushed = s.journal.end
	return generation, old.Close()
}

// writeIndex writes every chunk to a file and returns the file's size.
func (s *Store) writeIndex(name string) (size int64, err error) {
	f, err := s.fsys.OpenFile(name, os.O_CREATE|os.O_TRUNC|os.O_RDWR, 0o600)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	w := checkpointWriter{file: f, frame: checkpointFrame{Total: -1}}

	// This pass over all chunks also expires old request IDs, but not soon after a restart. However long the node
	// was down, clients need those IDs to learn which of their writes survived a power failure.
	var cutoff uint64
	if time.Since(s.opened) > historyRetention {
		cutoff = uint64(time.Now().Add(-historyRetention).UnixNano())
	}

	// Only one chunk is locked at a time, and none during I/O, so that writes continue.
	total := int64(0)
	for id, c := range s.index.ascend(chunkmeta.ID{}) {
		if !c.lockIfPresent() {
			continue
		}
		c.storeHistory(c.loadHistory().PruneBefore(cutoff))
		w.add(c.snapshot(id, s.staging))
		c.mu.Unlock()
		total++
		if w.bytes >= targetFrameBytes {
			if err := w.writeFrame(); err != nil {
				return 0, err
			}
		}
	}

	// The total marks the last frame. Without it, a file cut at a frame boundary would pass for complete.
	w.frame.Total = total
	if err := w.writeFrame(); err != nil {
		return 0, err
	}
	return w.off, f.Sync()
}

type checkpointWriter struct {
	file  vfs.File
	off   int64
	frame checkpointFrame
	bytes int // estimated encoded size of frame
	buf   []byte
}

func (w *checkpointWriter) add(r record) {
	w.frame.Chunks = append(w.frame.Chunks, r)
	w.bytes += 64 + 16*len(r.Runs) + 4*len(r.Sums) + sectorBytes*len(r.Pages)
}

func (w *checkpointWriter) writeFrame() error {
	w.buf = appendFrame(w.buf[:0], uint64(w.off), &w.frame)
	w.frame.Chunks = w.frame.Chunks[:0]
	w.bytes = 0
	n, err := w.file.WriteAt(w.buf, w.off)
	w.off += int64(n)
	return err
}

// pruneCheckpoints removes all but the last two checkpoints, and the journal files that precede
// them.
func (s *Store) pruneCheckpoints() error {
	if len(s.checkpoints) <= 2 {
		return nil
	}

	// If the newest checkpoint turns out to be corrupt, the previous one and its journal files give the same state.
	keep := s.checkpoints[len(s.checkpoints)-2]
	for g := s.checkpoints[0]; g < keep; g++ {
		for _, name := range []string{checkpointName(g), journalName(g)} {
			if err := s.fsys.Remove(filepath.Join(s.dir, name)); err != nil && !errors.Is(err, os.ErrNotExist) {
				return err
			}
		}
	}
	s.checkpoints = s.checkpoints[len(s.checkpoints)-2:]
	return nil
}

// readCheckpoint calls fn for each chunk of a checkpoint.
func readCheckpoint(r io.Reader, fn func(*record) error) error {
	in := bufio.NewReaderSize(r, 1<<20)
	var buf []byte
	pos := uint64(0)
	total := int64(0)
	count := func(r *record) error {
		total++
		return fn(r)
	}
	for {
		head, err := in.Peek(frameHeader)
		if err != nil {
			return fmt.Errorf("truncated at byte %d", pos)
		}

		// The length is needed to read the frame, so the checksum has not confirmed it yet. Bound it before
		// allocating.
		// Frames are padded to 8 bytes. The header was only peeked at, because readFrame needs it in the same
		// buffer.
		size := frameHeader + int(binary.LittleEndian.Uint32(head[4:])+7)&^7
		if size > maxFrameBytes {
			return fmt.Errorf("corrupt at byte %d", pos)
		}
		buf = slices.Grow(buf[:0], size)[:size]
		if _, err := io.ReadFull(in, buf); err != nil {
			return fmt.Errorf("truncated at byte %d", pos)
		}
		payload, _, ok := readFrame(buf, pos)
		if !ok {
			return fmt.Errorf("corrupt at byte %d", pos)
		}
		p := checkpointFrame{each: count}
		if err := errors.Join(codec.Decode(payload, &p), p.err); err != nil {
			return fmt.Errorf("frame at byte %d: %w", pos, err)
		}
		pos += uint64(size)

		// Only the last frame has a total. Reaching the end of the file without one is an error, because chunks
		// would be missing silently.
		if p.Total >= 0 {
			if p.Total != total {
				return fmt.Errorf("contains %d chunks, expected %d", total, p.Total)
			}
			return nil
		}
	}
}
