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

// ErrCorrupt means that stored bytes are not a result of [Marshal].
var ErrCorrupt = errors.New("corrupt, or written by another version of BenchFS")

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// Marshal returns a line that names the format, then the value, and then a checksum. The other files of a work area
// have this form too. It uses gob because JSON would alter names that are not UTF-8.
func Marshal(format string, value any) ([]byte, error) {
	buf := bytes.NewBufferString(format)
	if err := gob.NewEncoder(buf).Encode(value); err != nil {
		return nil, err
	}
	return binary.LittleEndian.AppendUint32(buf.Bytes(), crc32.Checksum(buf.Bytes(), castagnoli)), nil
}

// Unmarshal is the inverse of [Marshal]. Its only error is [ErrCorrupt].
func Unmarshal(format string, data []byte, value any) error {
	end := len(data) - crc32.Size
	if end < len(format) || !bytes.HasPrefix(data, []byte(format)) ||
		binary.LittleEndian.Uint32(data[end:]) != crc32.Checksum(data[:end], castagnoli) {
		return ErrCorrupt
	}

	if err := gob.NewDecoder(bytes.NewReader(data[len(format):end])).Decode(value); err != nil {
		return ErrCorrupt
	}
	return nil
}

// Encode returns a change with a checksum.
func Encode(c Change) ([]byte, error) { return Marshal(formatLine, c) }

// Decode is the inverse of [Encode]. It returns [ErrCorrupt] also for an entry that is not valid.
func Decode(data []byte) (Change, error) {
	var c Change
	if err := Unmarshal(formatLine, data, &c); err != nil {
		return Change{}, err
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
