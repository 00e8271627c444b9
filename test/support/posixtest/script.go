package posixtest

import (
	"encoding/hex"
	"fmt"
	"maps"
	"os"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// script interprets the statements of a case. Arguments are separated by spaces:
//
//	as USER            sets the caller of later statements; see users
//	umask MODE
//	open PATH FLAGS [MODE]   open flags: r w rw creat excl trunc nofollow dir append
//	mkdir mkfifo mksock mkchr mkblk mkreg PATH MODE     create PATH MODE
//	symlink TARGET PATH    link[-follow] OLD NEW    unlink rmdir PATH
//	rename OLD NEW [noreplace|exchange|FLAGS]
//	chmod PATH MODE    [l]chown PATH UID GID (- = unchanged)    truncate PATH SIZE
//	[l]utimes PATH ATIME MTIME (nanoseconds, now, omit)    access PATH [rwx]
//	[l]setxattr PATH NAME VALUE [create|replace]    [l]getxattr PATH NAME [VALUE]
//	[l]removexattr PATH NAME    [l]listxattr PATH [NAME...]
//	setacl PATH access|default ENTRY...    getacl PATH access|default [ENTRY...]
//	[l]stat PATH [FIELD=VALUE...]    readlink PATH [TARGET]    ls PATH [NAME...]
//	mark PATH saves the timestamps   moved PATH [amc] checks that exactly these changed
//	same PATH PATH     checks that both refer to the same inode
//
// In arguments, two single quotes denote the empty string, <x*255> repeats x 255 times, and $R is
// the absolute path of the test directory.
type script struct {
	fs     FS
	local  bool // local file systems have coarse timestamps
	caller Caller
	marks  map[string]posix.Attr
	file   File // current file of the I/O statements
	opened []File
}

// users maps the user names in scripts to credentials.
var users = map[string]posix.Cred{
	"root":  {},
	"alice": {UID: 1001, GID: 1001},
	"bob":   {UID: 1002, GID: 1002},
	"carol": {UID: 1003, GID: 1003, Groups: []uint32{1001, 2000}}, // in alice's group
}

// call implements a statement. w holds the arguments after the verb.
type call func(s *script, w []string) (syscall.Errno, error)

var calls map[string]call

func init() {
	calls = map[string]call{
		"as": asUser, "umask": umask, "open": open, "create": create, "access": access,
		"mkdir": func(s *script, w []string) (syscall.Errno, error) {
			return s.fs.Mkdir(&s.caller, w[0], parseMode(w[1])), nil
		},
		"mkreg": mknod(syscall.S_IFREG), "mkfifo": mknod(syscall.S_IFIFO), "mksock": mknod(syscall.S_IFSOCK),
		"mkchr": mknod(syscall.S_IFCHR), "mkblk": mknod(syscall.S_IFBLK), "mknod-dir": mknod(syscall.S_IFDIR),
		"symlink": func(s *script, w []string) (syscall.Errno, error) {
			return s.fs.Symlink(&s.caller, w[0], w[1]), nil
		},
		"link": func(s *script, w []string) (syscall.Errno, error) {
			return s.fs.Link(&s.caller, w[0], w[1], false), nil
		},
		"link-follow": func(s *script, w []string) (syscall.Errno, error) {
			return s.fs.Link(&s.caller, w[0], w[1], true), nil
		},
		"unlink": func(s *script, w []string) (syscall.Errno, error) { return s.fs.Unlink(&s.caller, w[0]), nil },
		"rmdir":  func(s *script, w []string) (syscall.Errno, error) { return s.fs.Rmdir(&s.caller, w[0]), nil },
		"rename": rename,
		"chmod": func(s *script, w []string) (syscall.Errno, error) {
			return s.fs.Chmod(&s.caller, w[0], parseMode(w[1])), nil
		},
		"chown":  chown(false),
		"lchown": chown(true),
		"truncate": func(s *script, w []string) (syscall.Errno, error) {
			return s.fs.Truncate(&s.caller, w[0], int64(parseInt(w[1]))), nil
		},
		"utimes": utimes(false), "lutimes": utimes(true),
		"setxattr": setXattr(false), "lsetxattr": setXattr(true), "getxattr": getXattr(false),
		"lgetxattr": getXattr(true),
		"removexattr": func(s *script, w []string) (syscall.Errno, error) {
			return s.fs.RemoveXattr(&s.caller, w[0], w[1], false), nil
		},
		"lremovexattr": func(s *script, w []string) (syscall.Errno, error) {
			return s.fs.RemoveXattr(&s.caller, w[0], w[1], true), nil
		},
		"listxattr": listXattr(false), "llistxattr": listXattr(true), "setacl": setACL, "getacl": getACL,
		"stat": stat(false), "lstat": stat(true), "readlink": readlink, "ls": listDir,
		"mark": saveTimes, "moved": checkChangedTimes, "same": checkSameInode,
	}
	maps.Copy(calls, dataCalls)
}

// exec runs one statement. It returns the errno of the call, and an error if an assertion failed.
func (s *script) exec(words []string) (syscall.Errno, error) {
	c, ok := calls[words[0]]
	if !ok {
		return 0, fmt.Errorf("unknown statement %q", words[0])
	}
	for i, w := range words {
		words[i] = strings.ReplaceAll(expandRepeats(w), "$R", s.fs.Root())
		if w == "''" {
			words[i] = ""
		}
	}
	return c(s, words[1:])
}

// expandRepeats expands <x*255>.
func expandRepeats(w string) string {
	before, rest, ok := strings.Cut(w, "<")
	if !ok {
		return w
	}
	unit, rest, _ := strings.Cut(rest, "*")
	count, after, _ := strings.Cut(rest, ">")
	return before + strings.Repeat(unit, parseInt(count)) + expandRepeats(after)
}

func parseInt(s string) int {
	n, err := strconv.ParseInt(s, 0, 64)
	if err != nil {
		panic(err) // malformed test case
	}
	return int(n)
}

func parseMode(s string) posix.Mode { return posix.Mode(parseInt(s)) }

func parseID(s string) uint32 {
	if s == "-" {
		return posix.KeepID
	}
	return uint32(parseInt(s))
}

func asUser(s *script, w []string) (syscall.Errno, error) {
	c, ok := users[w[0]]
	if !ok {
		return 0, fmt.Errorf("unknown user %q", w[0])
	}
	s.caller.Cred = c
	return 0, nil
}

func umask(s *script, w []string) (syscall.Errno, error) {
	s.caller.Umask = parseMode(w[0])
	return 0, nil
}

var openFlags = map[string]int{
	"r": os.O_RDONLY, "w": os.O_WRONLY, "rw": os.O_RDWR, "creat": os.O_CREATE, "excl": os.O_EXCL,
	"trunc": os.O_TRUNC, "nofollow": syscall.O_NOFOLLOW, "dir": syscall.O_DIRECTORY, "append": os.O_APPEND,
	"noatime": syscall.O_NOATIME, "dsync": syscall.O_DSYNC, "sync": syscall.O_SYNC,
}

func open(s *script, w []string) (syscall.Errno, error) {
	perm := posix.Mode(0)
	if len(w) > 2 {
		perm = parseMode(w[2])
	}
	return s.fs.Open(&s.caller, w[0], parseFlags(w[1]), perm), nil
}

func parseFlags(names string) (flags int) {
	for f := range strings.SplitSeq(names, ",") {
		flags |= openFlags[f]
	}
	return flags
}

func create(s *script, w []string) (syscall.Errno, error) {
	return s.fs.Open(&s.caller, w[0], os.O_CREATE|os.O_EXCL|os.O_WRONLY, parseMode(w[1])), nil
}

func access(s *script, w []string) (syscall.Errno, error) {
	var want posix.Mode
	for i, bit := range []posix.Mode{posix.R, posix.W, posix.X} {
		if len(w) > 1 && strings.Contains(w[1], "rwx"[i:i+1]) {
			want |= bit
		}
	}
	return s.fs.Access(&s.caller, w[0], want), nil
}

func mknod(kind posix.Mode) call {
	return func(s *script, w []string) (syscall.Errno, error) {
		return s.fs.Mknod(&s.caller, w[0], kind|parseMode(w[1]), 0x0103), nil
	}
}

func rename(s *script, w []string) (syscall.Errno, error) {
	var flags uint32
	if len(w) > 2 {
		switch w[2] {
		case "noreplace":
			flags = 1
		case "exchange":
			flags = 2
		default:
			flags = uint32(parseInt(w[2]))
		}
	}
	return s.fs.Rename(&s.caller, w[0], w[1], flags), nil
}

func chown(nofollow bool) call {
	return func(s *script, w []string) (syscall.Errno, error) {
		return s.fs.Chown(&s.caller, w[0], parseID(w[1]), parseID(w[2]), nofollow), nil
	}
}

func parseTime(s string) posix.Time {
	switch s {
	case "now":
		return Now
	case "omit":
		return Omit
	}
	return posix.Time(parseInt(s))
}

func utimes(nofollow bool) call {
	return func(s *script, w []string) (syscall.Errno, error) {
		return s.fs.Utimens(&s.caller, w[0], parseTime(w[1]), parseTime(w[2]), nofollow), nil
	}
}

func setXattr(nofollow bool) call {
	return func(s *script, w []string) (syscall.Errno, error) {
		flags := 0
		if len(w) > 3 {
			flags = map[string]int{"create": 1, "replace": 2, "bad": 4}[w[3]]
		}
		return s.fs.SetXattr(&s.caller, w[0], w[1], w[2], flags, nofollow), nil
	}
}

func getXattr(nofollow bool) call {
	return func(s *script, w []string) (syscall.Errno, error) {
		v, e := s.fs.GetXattr(&s.caller, w[0], w[1], nofollow)
		if e == 0 && len(w) > 2 && v != w[2] {
			return e, fmt.Errorf("got value %q", v)
		}
		return e, nil
	}
}

func listXattr(nofollow bool) call {
	return func(s *script, w []string) (syscall.Errno, error) {
		names, e := s.fs.ListXattr(&s.caller, w[0], nofollow)
		names = slices.DeleteFunc(names, func(n string) bool { return n == "security.selinux" })
		return e, wantNames(e, names, w[1:])
	}
}

func wantNames(e syscall.Errno, got, want []string) error {
	slices.Sort(got)
	if e == 0 && !slices.Equal(got, want) {
		return fmt.Errorf("got %q", got)
	}
	return nil
}

func listDir(s *script, w []string) (syscall.Errno, error) {
	names, e := s.fs.ReadDir(&s.caller, w[0])
	return e, wantNames(e, names, w[1:])
}

func readlink(s *script, w []string) (syscall.Errno, error) {
	target, e := s.fs.Readlink(&s.caller, w[0])
	if e == 0 && len(w) > 1 && target != w[1] {
		return e, fmt.Errorf("got %q", target)
	}
	return e, nil
}

var aclNames = map[string]string{"access": posix.XattrACLAccess, "default": posix.XattrACLDefault}

// encodeACL builds an xattr value from entries such as u::rwx u:1001:r-- g::r-x m::rw- o::---, or
// from raw bytes given as hex:DIGITS.
func encodeACL(entries []string) string {
	if len(entries) == 1 && strings.HasPrefix(entries[0], "hex:") {
		b, err := hex.DecodeString(entries[0][4:])
		if err != nil {
			panic(err)
		}
		return string(b)
	}
	var l posix.ACL
	for _, word := range entries {
		f := strings.Split(word, ":")
		e := posix.ACLEntry{ID: posix.KeepID}
		e.Tag = map[string]posix.ACLTag{
			"u": posix.ACLUserObj, "g": posix.ACLGroupObj, "m": posix.ACLMask, "o": posix.ACLOther,
		}[f[0]]
		if f[1] != "" {
			e.ID = parseID(f[1])
			e.Tag <<= 1
		}
		for i, bit := range []uint16{4, 2, 1} {
			if f[2][i] != '-' {
				e.Perm |= bit
			}
		}
		l = append(l, e)
	}
	return string(l.Bytes())
}

func setACL(s *script, w []string) (syscall.Errno, error) {
	return s.fs.SetXattr(&s.caller, w[0], aclNames[w[1]], encodeACL(w[2:]), 0, false), nil
}

func getACL(s *script, w []string) (syscall.Errno, error) {
	v, e := s.fs.GetXattr(&s.caller, w[0], aclNames[w[1]], false)
	if e == 0 && len(w) > 2 && v != encodeACL(w[2:]) {
		return e, fmt.Errorf("% x, want % x", v, encodeACL(w[2:]))
	}
	return e, nil
}

// statFields lists the attributes that the stat statement can check.
var statFields = map[string]func(posix.Attr) int64{
	"type":  func(a posix.Attr) int64 { return int64(a.Mode.Type()) },
	"mode":  func(a posix.Attr) int64 { return int64(a.Mode.Perm()) },
	"nlink": func(a posix.Attr) int64 { return int64(a.Nlink) },
	"uid":   func(a posix.Attr) int64 { return int64(a.UID) },
	"gid":   func(a posix.Attr) int64 { return int64(a.GID) },
	"size":  func(a posix.Attr) int64 { return a.Size },
	"rdev":  func(a posix.Attr) int64 { return int64(a.Rdev) },
	"atime": func(a posix.Attr) int64 { return int64(a.Atime) },
	"mtime": func(a posix.Attr) int64 { return int64(a.Mtime) },
}

func stat(nofollow bool) call {
	return func(s *script, w []string) (syscall.Errno, error) {
		a, e := s.fs.Stat(&s.caller, w[0], nofollow)
		for _, want := range w[1:] {
			name, value, _ := strings.Cut(want, "=")
			if got := statFields[name](a); e == 0 && got != int64(parseInt(value)) {
				return e, fmt.Errorf("%s = %d (%#o)", name, got, got)
			}
		}
		return e, nil
	}
}

func saveTimes(s *script, w []string) (syscall.Errno, error) {
	a, e := s.fs.Stat(&s.caller, w[0], true)
	s.marks[w[0]] = a
	if s.local {
		time.Sleep(12 * time.Millisecond)
	}
	return e, nil
}

func checkChangedTimes(s *script, w []string) (syscall.Errno, error) {
	a, e := s.fs.Stat(&s.caller, w[0], true)
	before := s.marks[w[0]]
	got := ""
	for _, t := range []struct {
		name string
		same bool
	}{{"a", a.Atime == before.Atime}, {"m", a.Mtime == before.Mtime}, {"c", a.Ctime == before.Ctime}} {
		if !t.same {
			got += t.name
		}
	}
	if want := strings.Join(w[1:], ""); e == 0 && got != want {
		return e, fmt.Errorf("changed timestamps: %q", got)
	}
	return e, nil
}

func checkSameInode(s *script, w []string) (syscall.Errno, error) {
	a, e := s.fs.Stat(&s.caller, w[0], true)
	b, e2 := s.fs.Stat(&s.caller, w[1], true)
	if e == 0 && e2 == 0 && a.Ino != b.Ino {
		return 0, fmt.Errorf("different inodes: %d and %d", a.Ino, b.Ino)
	}
	return max(e, e2), nil
}
