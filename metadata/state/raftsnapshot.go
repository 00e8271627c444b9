package state

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"

	"github.com/benchfs/benchfs/internal/base/codec"
	"github.com/benchfs/benchfs/metadata/kv"
)

// A Raft snapshot is a header followed by checksummed blocks. See docs/contributing/formats.md.
const (
	raftSnapshotMagic   = "BFSMETA\n"
	raftSnapshotVersion = 10

	// A block is held in memory until its checksum has been verified, and the largest record is the cluster map.
	blockBytes    = 64 << 10 // a block is flushed once it exceeds this size
	maxBlockBytes = 16 << 20 // hard limit; a large record can exceed blockBytes
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// streamFormat describes the contents of a Raft snapshot or a checkpoint.
type streamFormat struct {
	magic    string // as long as raftSnapshotMagic
	sections []section
	finish   func(*tables) error // rebuilds what the sections omit
}

var raftSnapshotFormat = streamFormat{raftSnapshotMagic, sections, (*tables).rebuildIndexes}

// Frozen is an immutable point-in-time view of a [State]. If the namespace is on disk, callers of
// methods that return no error must defer [kv.Recover].
type Frozen struct{ hidden hiddenTables }

// Freeze returns a frozen view of the state. Its cost does not depend on the number of files, because the
// tables are copy-on-write.
func (s *State) Freeze() *Frozen {
	t := writeLock(s)
	defer s.mu.Unlock()
	return &Frozen{&tables{t.index, t.version, t.controlTables.clone(), t.namespaceTables.clone()}}
}

// Index returns the index of the last log entry in the frozen state.
//
//go:noinline
func (s *Frozen) Index() uint64 { return reveal(s.hidden).index }

// WriteTo encodes a Raft snapshot for [Read]. Equal states produce identical bytes.
func (s *Frozen) WriteTo(w io.Writer) (_ int64, err error) {
	defer kv.Recover(&err)
	return reveal(s.hidden).writeSections(w, raftSnapshotFormat)
}

func (t *tables) writeSections(w io.Writer, f streamFormat) (int64, error) {
	b := blockWriter{w: w}
	header := binary.LittleEndian.AppendUint32([]byte(f.magic), raftSnapshotVersion)
	b.write(header)
	for i, sec := range f.sections {
		b.beginBlock(byte(i + 1))
		sec.write(t, &b)
		b.flush()
	}

	// A block of kind 0 is the trailer, which holds the number of records.
	b.beginBlock(0)
	codec.Uint(b.c, &b.records)
	b.endRecord()
	b.flush()
	return b.n, b.err
}

// blockWriter packs records into blocks. The first write error is sticky.
type blockWriter struct {
	w       io.Writer
	kind    uint8
	c       *codec.Coder // encoder of the current block
	records uint64
	n       int64
	err     error
}

func (b *blockWriter) write(p []byte) {
	if b.err == nil {
		var n int
		n, b.err = b.w.Write(p)
		b.n += int64(n)
	}
}

// beginBlock starts a block for records of one kind.
func (b *blockWriter) beginBlock(kind uint8) {
	b.kind = kind
	if b.c == nil {
		b.c = codec.NewEncoder(make([]byte, 0, 2*blockBytes))
	} else {
		b.c = codec.NewEncoder(b.c.Bytes()[:0])
	}
	codec.Uint(b.c, &b.kind)
}

// endRecord completes a record and flushes the block if it is full. It returns false after a write
// error.
func (b *blockWriter) endRecord() bool {
	b.records++
	if len(b.c.Bytes()) > blockBytes {
		b.flush()
		b.beginBlock(b.kind)
	}
	return b.err == nil
}

func (b *blockWriter) flush() {
	block := b.c.Bytes()
	if len(block) == 1 {
		return // no records
	}
	header := binary.LittleEndian.AppendUint32(nil, uint32(len(block)))
	b.write(binary.LittleEndian.AppendUint32(header, crc32.Checksum(block, castagnoli)))
	b.write(block)
}

// Read decodes and validates a Raft snapshot, so that corruption is detected at load time. It returns an
// error that wraps [codec.ErrMalformed] for corrupt or truncated input.
func Read(r io.Reader) (*State, error) {
	t := emptyTables()
	if err := t.readSections(r, raftSnapshotFormat); err != nil {
		return nil, fmt.Errorf("read metadata snapshot: %w", err)
	}
	return &State{hidden: t}, nil
}

func (t *tables) readSections(r io.Reader, f streamFormat) error {
	b := bufio.NewReaderSize(r, 4<<10)
	if err := t.readBlocks(b, f); err != nil {
		return err
	}
	if _, err := b.ReadByte(); err == nil {
		return fmt.Errorf("%w: trailing data after the last block", codec.ErrMalformed)
	} else if err != io.EOF {
		return err
	}
	return f.finish(t)
}

func (t *tables) readBlocks(r io.Reader, f streamFormat) error {
	var header [len(raftSnapshotMagic) + 4]byte
	if _, err := io.ReadFull(r, header[:]); err != nil {
		return wrapEOF(err)
	}
	if string(header[:len(raftSnapshotMagic)]) != f.magic {
		return fmt.Errorf("%w: not a metadata snapshot", codec.ErrMalformed)
	}

	// This is not ErrMalformed: the Raft snapshot is intact, and fetching it again would not help.
	if v := binary.LittleEndian.Uint32(header[len(raftSnapshotMagic):]); v != raftSnapshotVersion {
		return fmt.Errorf("unsupported format version %d, want %d", v, raftSnapshotVersion)
	}

	// Checksums protect each block, but cannot reveal that whole blocks are missing. So the stream must end with a
	// trailer, whose count of records must match.
	var records uint64
	var buf bytes.Buffer
	for last := byte(1); ; {
		block, err := readBlock(r, &buf)
		if err != nil {
			return err
		}
		kind := block[0]
		c := codec.NewDecoder(block[1:])
		if kind == 0 {
			return checkTrailer(c, records)
		}

		// Later sections rely on earlier ones, as the inodes do on the counters.
		// A large section spans several blocks, so a kind may repeat, and an empty one has none, so kinds may be
		// skipped.
		if int(kind) > len(f.sections) || kind < last {
			return fmt.Errorf("%w: block of kind %d after %d", codec.ErrMalformed, kind, last)
		}
		for last = kind; len(c.Bytes()) > 0; records++ {
			f.sections[kind-1].read(t, c)
			if c.Err() != nil {
				return fmt.Errorf("block of kind %d: %w", kind, c.Err())
			}
		}
	}
}

// readBlock reads and verifies the next block. The result is valid until buf is reused.
func readBlock(r io.Reader, buf *bytes.Buffer) ([]byte, error) {
	var header [8]byte
	if _, err := io.ReadFull(r, header[:]); err != nil {
		return nil, wrapEOF(err)
	}
	n := binary.LittleEndian.Uint32(header[:])

	// A block has a byte for its kind and at least one record.
	if n < 2 || n > maxBlockBytes {
		return nil, fmt.Errorf("%w: block of %d bytes", codec.ErrMalformed, n)
	}
	buf.Reset()
	if _, err := io.CopyN(buf, r, int64(n)); err != nil { // allocate as data arrives; the length is untrusted
		return nil, wrapEOF(err)
	}
	block := buf.Bytes()
	if crc32.Checksum(block, castagnoli) != binary.LittleEndian.Uint32(header[4:]) {
		return nil, fmt.Errorf("%w: checksum mismatch", codec.ErrMalformed)
	}
	return block, nil
}

// wrapEOF converts a premature EOF to codec.ErrMalformed.
func wrapEOF(err error) error {
	if err == io.EOF || err == io.ErrUnexpectedEOF {
		return fmt.Errorf("%w: unexpected end of file", codec.ErrMalformed)
	}
	return err
}

// checkTrailer verifies the record count in the trailer block.
func checkTrailer(c *codec.Coder, records uint64) error {
	var want uint64
	codec.Uint(c, &want)
	if c.Finish() != nil {
		return c.Err()
	}
	if want != records {
		return fmt.Errorf("%w: read %d records, want %d", codec.ErrMalformed, records, want)
	}
	return nil
}
