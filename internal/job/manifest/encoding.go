package manifest

import (
	"bytes"
	"encoding/binary"
	"encoding/gob"
	"errors"
	"hash/crc32"
	"io/fs"
	"strings"
)

const formatLine = "benchfs manifest 1\n"

// ErrCorrupt means that stored bytes are not a result of [Encode].
var ErrCorrupt = errors.New("corrupt, or written by another version of BenchFS")

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Encode returns a change with a checksum. It uses gob because JSON would alter names that are not UTF-8.
func Encode(c Change) ([]byte, error) {
	buf := bytes.NewBufferString(formatLine)
	if err := gob.NewEncoder(buf).Encode(c); err != nil {
		return nil, err
	}
	return binary.LittleEndian.AppendUint32(buf.Bytes(), crc32.Checksum(buf.Bytes(), castagnoli)), nil
}

// Decode is the inverse of [Encode]. It returns [ErrCorrupt] also for an entry that is not valid.
func Decode(data []byte) (Change, error) {
	end := len(data) - crc32.Size
	if end < len(formatLine) || !bytes.HasPrefix(data, []byte(formatLine)) ||
		binary.LittleEndian.Uint32(data[end:]) != crc32.Checksum(data[:end], castagnoli) {
		return Change{}, ErrCorrupt
	}

	var c Change
	if err := gob.NewDecoder(bytes.NewReader(data[len(formatLine):end])).Decode(&c); err != nil {
		return Change{}, ErrCorrupt
	}
	for i := range c.Entries {
		if !c.Entries[i].isValid() {
			return Change{}, ErrCorrupt
		}
	}
	return c, nil
}

// isValid reports whether e is within the destination, and could have been drained.
func (e *Entry) isValid() bool {
	if e.Path == "." {
		return e.Mode.IsDir()
	}
	for part := range strings.SplitSeq(e.Path, "/") {
		if part == "" || part == "." || part == ".." || strings.Contains(part, "\x00") {
			return false
		}
	}
	return e.Size >= 0 && e.Mode&fs.ModeDevice == 0
}
