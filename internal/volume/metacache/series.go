package metacache

import (
	"fmt"
	"iter"
	"strconv"
	"strings"

	"github.com/hashicorp/golang-lru/v2/simplelru"

	"github.com/benchfs/benchfs/internal/model/command"
	"github.com/benchfs/benchfs/internal/model/posix"
)

// maxSeries allows for a few hundred ranks on one mount, with several numbers in each name.
const maxSeries = 1024

// seriesTable guesses the next names of a program that numbers its files. Lustre's statahead does so too.
type seriesTable struct {
	recent *simplelru.LRU[template, series]
}

// template is a name without one of its numbers.
type template struct {
	dir            posix.Ino
	prefix, suffix string
}

type series struct {
	last, stride int64
	length       int // times in a row that the stride was repeated
}

// counter is the number that a template lacks.
type counter struct {
	value  int64
	digits int
}

func newSeriesTable() seriesTable {
	recent, _ := simplelru.NewLRU[template, series](maxSeries, nil) // the size is valid
	return seriesTable{recent}
}

// splitNumbers yields each way to take a number out of a name.
func splitNumbers(at command.At) iter.Seq2[template, counter] {
	const digits = "0123456789"
	return func(yield func(template, counter) bool) {
		for rest := at.Path; strings.ContainsAny(rest, digits); {
			start := len(at.Path) - len(rest) + strings.IndexAny(rest, digits)
			rest = strings.TrimLeft(at.Path[start:], digits)
			text := at.Path[start : len(at.Path)-len(rest)]

			// A number of more than 48 bits is skipped, so that adding strides cannot overflow.
			value, err := strconv.ParseInt(text, 10, 48)
			if err == nil && !yield(template{at.Dir, at.Path[:start], rest}, counter{value, len(text)}) {
				return
			}
		}
	}
}

// record notes that a name has been created or removed.
func (t seriesTable) record(at command.At) {
	// We cannot know which number is the counter and which, say, the rank. So each is tracked under the rest of the
	// name, and only the counter builds up a series.
	for key, n := range splitNumbers(at) {
		s, known := t.recent.Peek(key)

		// A temporary file is created and then removed or renamed. Its second change must not break the series.
		if known && n.value == s.last {
			continue
		}
		s.length++
		if n.value-s.last != s.stride || s.stride == 0 {
			s.length = 0
		}
		t.recent.Add(key, series{n.value, n.value - s.last, s.length})
	}
}

// guess returns up to limit names that will follow at, if that continues a series. Like readahead, it returns more as
// the series grows, which bounds the share of wrong guesses.
func (t seriesTable) guess(at command.At, limit int) (names []string) {
	for key, n := range splitNumbers(at) {
		s, _ := t.recent.Peek(key)
		if n.value != s.last+s.stride || s.length == 0 {
			continue
		}
		for next := n.value + s.stride; next >= 0 && len(names) < min(2*s.length, limit); next += s.stride {
			name := fmt.Sprintf("%s%0*d%s", key.prefix, n.digits, next, key.suffix)
			if len(name) > posix.NameMax {
				break
			}
			names = append(names, name)
		}
		break
	}
	return names
}
