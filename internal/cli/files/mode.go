package files

import (
	"io/fs"
	"regexp"
	"strconv"
	"strings"

	"github.com/benchfs/benchfs/internal/cli/app"
)

// parseMode parses an octal or symbolic ("u+rwX,go=r") mode and returns a function that applies it.
// umask affects only clauses that specify no user class. As in chmod(1), a directory keeps its
// setuid and setgid bits unless they are changed explicitly or by a five-digit octal mode.
func parseMode(text string, umask fs.FileMode) (func(mode fs.FileMode, dir bool) fs.FileMode, error) {
	// The result is a function because it depends on each file's present mode and type, whereas a syntax error must
	// be found before any file is changed.
	if n, err := strconv.ParseUint(text, 8, 12); err == nil {
		return func(mode fs.FileMode, dir bool) fs.FileMode {
			bits := uint32(n)

			// chmod -R 755 must not end the inheritance of a shared directory's group. 0o6000 is setuid and setgid.
			if dir && len(text) < 5 {
				bits |= toBits(mode) & 0o6000
			}
			return fromBits(bits)
		}, nil
	}

	var changes []modeChange
	for clause := range strings.SplitSeq(text, ",") {
		parsed, ok := parseClause(clause, uint32(umask))
		if !ok {
			return nil, app.Usagef("invalid mode %q (examples: 644, u+x)", text)
		}
		changes = append(changes, parsed...)
	}
	return func(mode fs.FileMode, dir bool) fs.FileMode {
		// Each change sees the result of those before it, as "u+x,g=u" requires.
		bits := toBits(mode)
		for _, c := range changes {
			bits = c.apply(bits, dir)
		}
		return fromBits(bits)
	}, nil
}

// modeChange is a single operation of a symbolic mode, such as the "+x" in "ug+x-w".
type modeChange struct {
	who   uint32 // mask of affected bits; 0 means all bits not in umask
	umask uint32
	op    byte // + - =
	perms string
}

var (
	operationSyntax = regexp.MustCompile(`([-+=])([ugo]|[rwxXst]*)`)
	clauseSyntax    = regexp.MustCompile(`^([ugoa]*)((?:` + operationSyntax.String() + `)+)$`)
)

// parseClause parses user classes followed by one or more operations, such as "ug+x-w".
func parseClause(s string, umask uint32) (changes []modeChange, ok bool) {
	clause := clauseSyntax.FindStringSubmatch(s)
	if clause == nil {
		return nil, false
	}
	var who uint32
	for _, class := range clause[1] {
		who |= map[rune]uint32{'u': 0o4700, 'g': 0o2070, 'o': 0o1007, 'a': 0o7777}[class]
	}
	for _, op := range operationSyntax.FindAllStringSubmatch(clause[2], -1) {
		changes = append(changes, modeChange{who, umask, op[1][0], op[2]})
	}
	return changes, true
}

func isUserClass(perms string) bool { return perms == "u" || perms == "g" || perms == "o" }

func (c modeChange) apply(mode uint32, dir bool) uint32 {
	bits := c.bits(mode, dir)
	var keep uint32 // bits preserved by "="
	if dir {
		keep = 0o6000 &^ bits
	}
	if c.who != 0 {
		bits &= c.who
		keep |= ^c.who
	} else {
		bits &^= c.umask
	}
	switch c.op {
	case '+':
		return mode | bits
	case '-':
		return mode &^ bits
	}
	return mode&keep | bits
}

// bits returns the permission bits of c, repeated for all user classes.
func (c modeChange) bits(mode uint32, dir bool) uint32 {
	if isUserClass(c.perms) { // copy from another class, as in g=u
		return mode >> (3 * strings.Index("ogu", c.perms)) & 7 * 0o111
	}
	letters := map[rune]uint32{'r': 0o444, 'w': 0o222, 'x': 0o111, 's': 0o6000, 't': 0o1000}
	if dir || mode&0o111 != 0 {
		letters['X'] = 0o111
	}
	var bits uint32
	for _, p := range c.perms {
		bits |= letters[p]
	}
	return bits
}

var specialBits = map[fs.FileMode]uint32{fs.ModeSetuid: 0o4000, fs.ModeSetgid: 0o2000, fs.ModeSticky: 0o1000}

func toBits(m fs.FileMode) uint32 {
	bits := uint32(m.Perm())
	for f, b := range specialBits {
		if m&f != 0 {
			bits |= b
		}
	}
	return bits
}

func fromBits(bits uint32) fs.FileMode {
	m := fs.FileMode(bits & 0o777)
	for f, b := range specialBits {
		if bits&b != 0 {
			m |= f
		}
	}
	return m
}
