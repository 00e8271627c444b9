package filesync

import (
	"strconv"
	"strings"
	"unicode"
)

// Quote shows a name so that it is one word on one line, whatever is in it.
func Quote(name string) string {
	if strings.ContainsFunc(name, func(r rune) bool { return !unicode.IsPrint(r) || r == '\'' }) {
		return strconv.Quote(name)
	}
	return "'" + name + "'"
}
