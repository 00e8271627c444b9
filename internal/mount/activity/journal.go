package activity

import (
	"io"
	"math"
	"math/bits"
	"slices"
	"strings"
)

// journal mirrors a set of paths in a file, each followed by a NUL byte. An empty path ends the list. It only serves
// to name files after a failure that is reported anyway, so write errors are ignored.
//
// A kill can leave any subset of a write's bytes in a mapped file, so each change takes effect by a last write of one
// byte. For that purpose, the file's first byte says where the list starts, as a power of two.
type journal struct {
	file    io.WriterAt
	start   int64          // offset of the list; 0 before the first write
	end     int64          // offset of its end marker
	rounds  map[string]int // the last round in which each path changed
	round   int            // counts the calls of endRound; a commit covers the rounds that ended before it
	changed bool           // a path has been added in this round
}

func (j *journal) add(name string) {
	if name == "" {
		return
	}
	_, listed := j.rounds[name]
	j.rounds[name] = j.round
	j.changed = true
	if !listed {
		j.append(name + "\x00")
	}
}

func (j *journal) append(record string) {
	// The file may still hold the list of an earlier process.
	if j.start == 0 {
		j.replace("")
	}
	if j.start == 0 {
		return // the file cannot be written
	}

	// The old end marker hides the record until that is complete.
	data := []byte(record + "\x00")
	if j.publish(data[1:], j.end+1, data[0], j.end) {
		j.end += int64(len(record))
	}
}

// replace writes a new list beside the current one. It goes in front if it fits, which bounds the file's size.
func (j *journal) replace(records string) {
	data := []byte(records + "\x00")
	shift := 0
	if int64(len(data)) >= j.start {
		shift = bits.Len64(uint64(j.end))
	}
	if j.publish(data, 1<<shift, byte(shift), 0) {
		j.start = 1 << shift
		j.end = j.start + int64(len(records))
	}
}

// publish writes data where no reader looks, and then the byte that reveals it. It reports whether it has succeeded.
func (j *journal) publish(data []byte, off int64, last byte, lastOff int64) bool {
	_, err := j.file.WriteAt(data, off)
	if err == nil {
		_, err = j.file.WriteAt([]byte{last}, lastOff)
	}
	return err == nil
}

func (j *journal) endRound() (round int, changed bool) {
	round = j.round
	changed = j.changed
	j.round = round + 1
	j.changed = false
	return round, changed
}

// trim removes the paths that have not changed since round, except for those in keep.
func (j *journal) trim(round int, keep []string) {
	for _, name := range keep {
		j.rounds[name] = j.round
	}
	var records strings.Builder
	for name, last := range j.rounds {
		if last <= round {
			delete(j.rounds, name)
			continue
		}
		records.WriteString(name + "\x00")
	}
	j.replace(records.String())
}

// ReadJournal returns the sorted paths in the journal of a [Tracker], as far as it is readable.
func ReadJournal(file io.ReaderAt) []string {
	var shift [1]byte
	_, _ = file.ReadAt(shift[:], 0) // an empty file has no list at any offset
	text, _ := io.ReadAll(io.NewSectionReader(file, 1<<shift[0], math.MaxInt64))
	var paths []string
	for name := range strings.SplitSeq(string(text), "\x00") {
		if name == "" {
			break
		}
		paths = append(paths, name)
	}
	slices.Sort(paths)
	return paths
}
