package activity

import (
	"io"
	"math"
	"slices"
	"strings"
)

// journal mirrors a set of paths in a file, each followed by a NUL byte. An empty path ends the list. It only serves
// to name files after a failure that is reported anyway, so write errors are ignored.
type journal struct {
	file    io.WriterAt
	size    int64
	rounds  map[string]int // the last round in which each path changed, or forever
	round   int            // counts the calls of endRound; a commit covers the rounds that ended before it
	changed bool           // a path has been added in this round
}

// forever takes the place of a round for a path that no trim may remove.
const forever = math.MaxInt

func (j *journal) add(name string) {
	if name == "" {
		return
	}
	last, listed := j.rounds[name]
	j.rounds[name] = max(last, j.round)
	j.changed = true
	if !listed {
		j.write(name + "\x00")
	}
}

func (j *journal) write(records string) {
	// The end marker goes out in the same write, and the next one overwrites it. The file thus needs no truncation
	// after a trim, and is valid between any two writes.
	_, _ = j.file.WriteAt([]byte(records+"\x00"), j.size)
	j.size += int64(len(records))
}

func (j *journal) endRound() (round int, changed bool) {
	round = j.round
	changed = j.changed
	j.round = round + 1
	j.changed = false
	return round, changed
}

// trim removes the paths that have not changed since round, except for those in keep. lost means that some change
// was lost. It is not known which, so all paths then stay in the journal for good.
func (j *journal) trim(round int, lost bool, keep []string) {
	for _, name := range keep {
		j.rounds[name] = max(j.rounds[name], j.round)
	}
	var records strings.Builder
	for name, last := range j.rounds {
		if lost {
			j.rounds[name] = forever
		} else if last <= round {
			delete(j.rounds, name)
			continue
		}
		records.WriteString(name + "\x00")
	}
	j.size = 0
	j.write(records.String())
}

// ReadJournal returns the sorted paths in the journal of a [Tracker], as far as it is readable.
func ReadJournal(file io.ReaderAt) []string {
	text, _ := io.ReadAll(io.NewSectionReader(file, 0, math.MaxInt64))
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
