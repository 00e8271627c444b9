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
	"time"

	"github.com/benchfs/benchfs/chunkstore"
	"github.com/benchfs/benchfs/internal/codec"
	"github.com/benchfs/benchfs/internal/failpoint"
	"github.com/benchfs/benchfs/internal/vfs"
)

const (
	partBytes  = 1 << 20  // of records in one frame of a checkpoint, about
	frameBytes = 64 << 20 // no frame is longer

	// rememberFor is how long a chunk that nobody writes to remembers each change. Clients give up much earlier.
	rememberFor = 10 * time.Minute
)

var (
	beforeRotate  = failpoint.New("chunk.log.before-rotate")
	afterRotate   = failpoint.New("chunk.log.after-rotate")
	beforeInstall = failpoint.New("chunk.checkpoint.before-install")
	afterInstall  = failpoint.New("chunk.checkpoint.after-install")
)

func checkpointName(generation uint64) string { return fmt.Sprintf("checkpoint-%08d", generation) }

// part is a frame of a checkpoint: some chunks, or the end with the number of all.
type part struct {
	Chunks []record
	Total  int64 // at the end; -1 before

	each func(*record) error // is given the chunks when they are decoded, instead of Chunks
	err  error               // what it returned
}

// Code implements [codec.Message].
func (p *part) Code(c *codec.Coder) {
	codec.Int(c, &p.Total)
	if !c.Decoding() {
		codec.Messages(c, &p.Chunks)
		return
	}
	var n int
	codec.Int(c, &n)
	for r := (record{}); n > 0 && c.Err() == nil && p.err == nil; n-- {
		r = record{}
		if r.Code(c); c.Err() == nil {
			p.err = p.each(&r)
		}
	}
}

// checkpoint writes the index to a file, so that a start needs only the log from here on. Changes go on meanwhile: they are in
// the new log file too, and to apply a record twice changes nothing as long as those behind it follow.
func (s *Store) checkpoint() error {
	s.upkeep.Lock()
	defer s.upkeep.Unlock()
	generation, err := s.rotate()
	if err != nil {
		return fmt.Errorf("begin log file %d: %w", generation, err)
	}
	name := filepath.Join(s.dir, checkpointName(generation))
	size, err := s.writeIndex(name + ".tmp")
	if err == nil {
		err = s.settle() // nothing the file tells may be in doubt later
	}
	if err == nil {
		err = beforeInstall.Pass()
	}
	if err == nil {
		err = s.fsys.Rename(name+".tmp", name)
	}
	if err == nil {
		err = s.fsys.SyncDir(s.dir)
	}
	if err == nil {
		err = afterInstall.Pass()
	}
	if err != nil {
		return err
	}
	s.checkpoints, s.checkpointBytes = append(s.checkpoints, generation), size
	return s.forget()
}

// rotate directs the log to a new file once all before is durable.
func (s *Store) rotate() (generation uint64, err error) {
	if err := s.Sync(context.Background()); err != nil { // most of it, while changes go on
		return 0, err
	}
	s.flusher.running.Lock()
	defer s.flusher.running.Unlock()
	generation = s.log.generation + 1
	f, err := s.log.create(generation)
	if err != nil {
		return generation, err
	}
	s.log.mu.Lock()
	defer s.log.mu.Unlock()
	if s.log.failed != nil {
		return generation, errors.Join(s.log.failed, f.Close())
	}
	old := s.log.file
	err = beforeRotate.Pass()
	if err == nil {
		err = s.flushFiles()
	}
	if err == nil {
		err = s.log.begin(f, generation)
	}
	if err == nil {
		err = afterRotate.Pass()
	}
	if err != nil {
		return generation, s.log.fail(err)
	}
	s.flushed = s.log.end
	return generation, old.Close()
}

// writeIndex writes every chunk to a file and returns the file's size.
func (s *Store) writeIndex(name string) (size int64, err error) {
	f, err := s.fsys.OpenFile(name, os.O_CREATE|os.O_TRUNC|os.O_RDWR, 0o600)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	w := checkpointWriter{file: f, part: part{Total: -1}}
	memorable := uint64(time.Now().Add(-rememberFor).UnixNano())
	total := int64(0)
	for from := (chunkstore.ID{}); ; {
		page := s.index.page(from, pageChunks)
		for _, e := range page {
			_ = e.chunk.visit(e.id, func(id chunkstore.ID, c *chunk) error {
				c.past = c.past.Since(memorable)
				w.add(c.state(id, s.stage))
				total++
				return nil
			})
			if w.bytes >= partBytes {
				err = errors.Join(err, w.write())
			}
		}
		if len(page) < pageChunks || err != nil {
			break
		}
		from = successor(page[len(page)-1].id)
	}
	w.part.Total = total
	if err = errors.Join(err, w.write()); err != nil {
		return 0, err
	}
	return w.off, f.Sync()
}

type checkpointWriter struct {
	file  vfs.File
	off   int64
	part  part
	bytes int // in part, about
	buf   []byte
}

func (w *checkpointWriter) add(r record) {
	w.part.Chunks = append(w.part.Chunks, r)
	w.bytes += 64 + 16*len(r.Runs) + 4*len(r.Sums) + sectorBytes*len(r.Pages)
}

func (w *checkpointWriter) write() error {
	w.buf = appendFrame(w.buf[:0], uint64(w.off), &w.part)
	w.part.Chunks, w.bytes = w.part.Chunks[:0], 0
	n, err := w.file.WriteAt(w.buf, w.off)
	w.off += int64(n)
	return err
}

// forget removes what only older checkpoints than the last two need.
func (s *Store) forget() error {
	if len(s.checkpoints) <= 2 {
		return nil
	}
	keep := s.checkpoints[len(s.checkpoints)-2]
	for g := s.checkpoints[0]; g < keep; g++ {
		for _, name := range []string{checkpointName(g), logName(g)} {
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
	pos, total := uint64(0), int64(0)
	count := func(r *record) error {
		total++
		return fn(r)
	}
	for {
		head, err := in.Peek(frameHeader)
		if err != nil {
			return fmt.Errorf("ends at byte %d", pos)
		}
		size := frameHeader + int(binary.LittleEndian.Uint32(head[4:])+7)&^7
		if size > frameBytes {
			return fmt.Errorf("damaged at byte %d", pos)
		}
		if cap(buf) < size {
			buf = make([]byte, size)
		}
		buf = buf[:size]
		if _, err := io.ReadFull(in, buf); err != nil {
			return fmt.Errorf("ends at byte %d", pos)
		}
		payload, _, ok := readFrame(buf, pos)
		if !ok {
			return fmt.Errorf("damaged at byte %d", pos)
		}
		p := part{each: count}
		if err := errors.Join(codec.Decode(payload, &p), p.err); err != nil {
			return fmt.Errorf("frame at byte %d: %w", pos, err)
		}
		pos += uint64(size)
		if p.Total >= 0 {
			if p.Total != total {
				return fmt.Errorf("has %d chunks of %d", total, p.Total)
			}
			return nil
		}
	}
}
