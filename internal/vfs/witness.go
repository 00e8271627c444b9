package vfs

import (
	"encoding/binary"
	"errors"
	"io"
	"os"
)

// Witness remembers, in a file of its own, how far a log was durable. The log alone cannot tell whether it has lost its end or a crash has
// kept that from being written. Nobody waits for the witness' disk, so it may remember less than was, or nothing, but never more.
type Witness struct{ file File }

// OpenWitness opens or makes the file, and returns what it remembers, or 0.
func OpenWitness(fsys FS, name string) (w *Witness, reached uint64, err error) {
	f, err := fsys.OpenFile(name, os.O_CREATE|os.O_RDWR, 0o600)
	if err != nil {
		return nil, 0, err
	}
	var b [16]byte
	if _, err := f.ReadAt(b[:], 0); err != nil && !errors.Is(err, io.EOF) {
		return nil, 0, errors.Join(err, f.Close())
	}
	if n := binary.LittleEndian.Uint64(b[:]); n == ^binary.LittleEndian.Uint64(b[8:]) {
		reached = n
	}
	return &Witness{f}, reached, nil
}

// Note remembers a position that is durable.
func (w *Witness) Note(reached uint64) {
	var b [16]byte
	binary.LittleEndian.PutUint64(b[:], reached)
	binary.LittleEndian.PutUint64(b[8:], ^reached)
	_, _ = w.file.WriteAt(b[:], 0) // then it remembers less
}

// Keep has what it remembers outlive a loss of power.
func (w *Witness) Keep() { _ = w.file.Sync() } // then it remembers less

// Close closes the file. w may be nil.
func (w *Witness) Close() error {
	if w == nil {
		return nil
	}
	return w.file.Close()
}
