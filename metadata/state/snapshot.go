package state

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"io"

	"github.com/benchfs/benchfs/internal/codec"
)

// A snapshot is a header and blocks; docs/formats.md describes them.
const (
	snapshotMagic   = "BFSMETA\n"
	snapshotVersion = 1
	blockBytes      = 64 << 10 // a block is written when it has grown beyond this
	blockBytesMax   = 16 << 20 // one record may make a block larger
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Snapshot is the state at one moment. It stays as it is while the state goes on.
type Snapshot struct{ tables }

// Freeze returns the present state. It takes microseconds: what changes later is copied then.
func (s *State) Freeze() *Snapshot {
	s.mu.Lock()
	defer s.mu.Unlock()
	t := s.tables
	t.owned = nil // it follows from the inodes
	t.inodes = s.inodes.copy()
	t.dentries = s.dentries.Copy()
	t.links = s.links.Copy()
	t.xattrs = s.xattrs.Copy()
	t.sessions = s.sessions.Copy()
	t.outcomes = s.outcomes.Copy()
	t.writers = s.writers.Copy()
	t.rests = s.rests.Copy()
	t.trims = s.trims.Copy()
	t.orphans = s.orphans.Copy()
	t.locks = s.locks.Copy()
	t.claims = s.claims.Copy()
	t.given = s.given.Copy()
	return &Snapshot{t}
}

// Index returns the index of the last log entry in the snapshot.
func (s *Snapshot) Index() uint64 { return s.index }

// WriteTo writes the snapshot in the form that [Read] reads. Equal states give equal bytes.
func (s *Snapshot) WriteTo(w io.Writer) (int64, error) {
	b := blockWriter{w: w}
	head := binary.LittleEndian.AppendUint32([]byte(snapshotMagic), snapshotVersion)
	b.write(head)
	for i, sec := range sections {
		b.begin(byte(i + 1))
		sec.write(&s.tables, &b)
		b.flush()
	}
	b.begin(0)
	codec.Uint(b.c, &b.records)
	b.wrote()
	b.flush()
	return b.n, b.err
}

// blockWriter collects records to blocks.
type blockWriter struct {
	w       io.Writer
	kind    uint8
	c       *codec.Coder // takes the next records of the block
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

// begin starts a block for records of one kind.
func (b *blockWriter) begin(kind uint8) {
	b.kind = kind
	if b.c == nil {
		b.c = codec.NewEncoder(make([]byte, 0, 2*blockBytes))
	} else {
		b.c = codec.NewEncoder(b.c.Bytes()[:0])
	}
	codec.Uint(b.c, &b.kind)
}

// wrote is called after each record, and reports whether it makes sense to go on.
func (b *blockWriter) wrote() bool {
	b.records++
	if len(b.c.Bytes()) > blockBytes {
		b.flush()
		b.begin(b.kind)
	}
	return b.err == nil
}

func (b *blockWriter) flush() {
	block := b.c.Bytes()
	if len(block) == 1 {
		return // no records
	}
	head := binary.LittleEndian.AppendUint32(nil, uint32(len(block)))
	b.write(binary.LittleEndian.AppendUint32(head, crc32.Checksum(block, castagnoli)))
	b.write(block)
}

// Read returns the state whose snapshot r holds. It checks all of it, so that a damaged snapshot is an error here and not
// a surprise later.
func Read(r io.Reader) (*State, error) {
	s := &State{tables: emptyTables()}
	b := bufio.NewReaderSize(r, 4<<10)
	err := s.read(b)
	if err == nil {
		if _, err = b.ReadByte(); err == nil {
			err = fmt.Errorf("%w: something follows the last block", codec.ErrMalformed)
		} else if err == io.EOF {
			err = nil
		}
	}
	if err != nil {
		return nil, fmt.Errorf("read metadata snapshot: %w", err)
	}
	return s, nil
}

func (t *tables) read(r io.Reader) error {
	var head [len(snapshotMagic) + 4]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return early(err)
	}
	if string(head[:len(snapshotMagic)]) != snapshotMagic {
		return fmt.Errorf("%w: not a metadata snapshot", codec.ErrMalformed)
	}
	if v := binary.LittleEndian.Uint32(head[len(snapshotMagic):]); v != snapshotVersion {
		return fmt.Errorf("its format has version %d, this program knows version %d", v, snapshotVersion)
	}
	var records uint64
	var buf bytes.Buffer
	for last := byte(1); ; {
		block, err := readBlock(r, &buf)
		if err != nil {
			return err
		}
		kind, c := block[0], codec.NewDecoder(block[1:])
		if kind == 0 {
			return t.end(c, records)
		}
		if int(kind) > len(sections) || kind < last {
			return fmt.Errorf("%w: block of kind %d after %d", codec.ErrMalformed, kind, last)
		}
		for last = kind; len(c.Bytes()) > 0; records++ {
			if sections[kind-1].read(t, c); c.Err() != nil {
				return fmt.Errorf("block of kind %d: %w", kind, c.Err())
			}
		}
	}
}

// readBlock returns the next block, which is valid until buf is used again.
func readBlock(r io.Reader, buf *bytes.Buffer) ([]byte, error) {
	var head [8]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return nil, early(err)
	}
	n := binary.LittleEndian.Uint32(head[:])
	if n < 2 || n > blockBytesMax {
		return nil, fmt.Errorf("%w: block of %d bytes", codec.ErrMalformed, n)
	}
	buf.Reset()
	if _, err := io.CopyN(buf, r, int64(n)); err != nil { // memory grows with what is there, not with what is announced
		return nil, early(err)
	}
	block := buf.Bytes()
	if crc32.Checksum(block, castagnoli) != binary.LittleEndian.Uint32(head[4:]) {
		return nil, fmt.Errorf("%w: checksum mismatch", codec.ErrMalformed)
	}
	return block, nil
}

// early explains an error of reading what must follow.
func early(err error) error {
	if err == io.EOF || err == io.ErrUnexpectedEOF {
		return fmt.Errorf("%w: it ends too early", codec.ErrMalformed)
	}
	return err
}

// end checks the last block and derives what is not in the snapshot.
func (t *tables) end(c *codec.Coder, records uint64) error {
	var want uint64
	if codec.Uint(c, &want); c.Finish() != nil {
		return c.Err()
	}
	if want != records {
		return fmt.Errorf("%w: %d records of %d", codec.ErrMalformed, records, want)
	}
	return t.relink()
}
