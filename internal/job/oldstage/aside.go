package oldstage

import (
	"fmt"
	"io/fs"
	"math/rand/v2"
	"path"
	"regexp"
	"strings"

	"github.com/cespare/xxhash/v2"
)

// aside is a reason to save a file under another name.
type aside uint8

const (
	asideNone aside = iota
	asideConflict
	asideHeld
	asideIncomplete
	asideCount
)

var asidePattern = regexp.MustCompile(`\.benchfs-(conflict|held|incomplete)-[0-9a-f]{8}$`)

// name is the same for as long as e does not change, so a repeated stage-out adds no second copy, and another job
// does not replace this one.
func (a aside) name(e entry) string {
	name := e.name()
	if a == asideNone {
		return name
	}
	id := fmt.Append(nil, name, e.id.ino, int64(e.history.written))
	if e.Mode.Type() != fs.ModeDir {
		id = fmt.Append(id, hashState(e))
	}
	return a.format(name, uint32(xxhash.Sum64(id)))
}

func (a aside) format(name string, id uint32) string {
	const maxStem = 200 // leaves room within NAME_MAX
	if len(name) > maxStem {
		name = strings.ToValidUTF8(name[:maxStem], "")
	}
	word := [...]string{asideConflict: "conflict", asideHeld: "held", asideIncomplete: "incomplete"}[a]
	return fmt.Sprintf("%s.benchfs-%s-%08x", name, word, id)
}

// newConflictPath returns an unused path beside name, for what someone else has put there.
func newConflictPath(name string) string {
	return path.Join(path.Dir(name), asideConflict.format(path.Base(name), rand.Uint32()))
}

// conflictDir is like newConflictPath for a directory. The dot hides it from a search for checkpoint-*.
func conflictDir(name string, id uint32) string {
	return path.Join(path.Dir(name), asideConflict.format("."+path.Base(name), id))
}
