package posixtest

import (
	"fmt"
	. "syscall" //lint:ignore ST1001 errnos by the hundred
)

// userCases hold every call that needs a right to who has it: the owner, a member of the group or anyone, by
// just the bits it needs and by all others.
func userCases() (cases []Case) {
	for _, call := range []struct {
		right int // 4 = read, 2 = write, 1 = search or execute
		line  string
	}{
		{4, "open f r"},
		{2, "open f w"},
		{6, "open f rw"},
		{2, "truncate f 5"},
		{2, "open f w,trunc"},
		{4, "access f r"},
		{1, "access f x"},
		{4, "getxattr f user.a"},
		{2, "setxattr f user.a 1"},
		{2, "utimes f now now"},
		{4, "ls d f"},
		{1, "stat d/f"},
		{3, "create d/g 0644"},
		{3, "mkdir d/g 0755"},
		{3, "symlink x d/g"},
		{3, "unlink d/f"},
		{3, "rename d/f d/g"},
	} {
		for _, user := range []struct {
			name  string
			shift int
		}{{"alice", 6}, {"carol", 3}, {"bob", 0}} {
			for _, bits := range []int{call.right, 7 &^ call.right} {
				cases = append(cases, userCase(call.line, call.right, user.name, user.shift, bits))
			}
		}
	}
	return cases
}

// userCase is one call by a user to whom a file or directory of alice's grants the given bits, and everyone else the others.
func userCase(line string, right int, user string, shift, bits int) Case {
	mode := 0o777&^(7<<shift) | bits<<shift
	c := Case{Script: fmt.Sprintf("create f 0; setxattr f user.a 1; mkdir d 0755; create d/f 0644; chown f 1001 1001; chown d 1001 1001; "+
		"chmod f %#o; chmod d %#o; as %s; %s", mode, mode, user, line)}
	switch {
	case right&^bits == 0:
	case line == "utimes f now now" && user == "alice": // needs the owner or the right to write
	default:
		c.Want = EACCES
	}
	return c
}
