package oldstage

import (
	"fmt"
	"math/rand/v2"
	"path"
	"regexp"
	"strings"

	"github.com/cespare/xxhash/v2"
)

// A temporary name is tempPrefix and three hexadecimal numbers: hashes of the file's name and of its
// source's version, by which a later run recognizes it, and a random number.
const tempPrefix = ".benchfs-stage-"

var tempPattern = regexp.MustCompile(`^\.benchfs-stage-[0-9a-f]{16}-([0-9a-f]{16}-[0-9a-f]{16}|journal)$`)

// nameTag returns the start of all temporary names of a file.
func nameTag(name string) string {
	return fmt.Sprintf("%s%016x-", tempPrefix, xxhash.Sum64String(name))
}

const nameTagLen = len(tempPrefix) + 17

// versionTag returns the start of the temporary names of one version of a file.
func versionTag(e entry) string {
	return fmt.Sprintf("%s%016x-", nameTag(e.name()), xxhash.Sum64String(e.Version))
}

// newTempPath returns an unused path for a copy of e, next to the file name.
func newTempPath(name string, e entry) string {
	dir, _ := path.Split(name)
	return fmt.Sprintf("%s%s%016x", dir, versionTag(e), rand.Uint64())
}

func isTemp(name string) bool {
	name = path.Base(name)
	return strings.HasPrefix(name, tempPrefix) && tempPattern.MatchString(name)
}
