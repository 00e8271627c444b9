// Package posixtest holds POSIX's namespace rules as a table of small scripts, and runs it against anything that behaves
// like a file system: the metadata's state machine, the client library, a mount, and a local directory as the oracle.
package posixtest

import (
	"strings"
	"syscall"
	"testing"

	"github.com/benchfs/benchfs/internal/posix"
)

// Caller is who makes a call.
type Caller struct {
	posix.Cred
	Umask posix.Mode
}

// FS is a file system under test. Paths are relative to an empty directory with mode 0755 that belongs to root, or begin with
// what Root returns. Methods are the system calls of the same name; nofollow means the link itself.
type FS interface {
	Root() string // absolute path of the directory
	Open(c *Caller, path string, flags int, mode posix.Mode) syscall.Errno
	Mkdir(c *Caller, path string, mode posix.Mode) syscall.Errno
	Mknod(c *Caller, path string, mode posix.Mode, dev uint32) syscall.Errno
	Symlink(c *Caller, target, path string) syscall.Errno
	Link(c *Caller, old, path string, follow bool) syscall.Errno
	Unlink(c *Caller, path string) syscall.Errno
	Rmdir(c *Caller, path string) syscall.Errno
	Rename(c *Caller, old, path string, flags uint32) syscall.Errno
	Chmod(c *Caller, path string, mode posix.Mode) syscall.Errno
	Chown(c *Caller, path string, uid, gid uint32, nofollow bool) syscall.Errno
	Truncate(c *Caller, path string, size int64) syscall.Errno
	// Utimens sets times in nanoseconds since 1970; Now and Omit stand for UTIME_NOW and UTIME_OMIT.
	Utimens(c *Caller, path string, atime, mtime posix.Time, nofollow bool) syscall.Errno
	Access(c *Caller, path string, mode posix.Mode) syscall.Errno
	Stat(c *Caller, path string, nofollow bool) (posix.Attr, syscall.Errno)
	Readlink(c *Caller, path string) (string, syscall.Errno)
	ReadDir(c *Caller, path string) ([]string, syscall.Errno) // without "." and ".."
	SetXattr(c *Caller, path, name, value string, flags int, nofollow bool) syscall.Errno
	GetXattr(c *Caller, path, name string, nofollow bool) (string, syscall.Errno)
	RemoveXattr(c *Caller, path, name string, nofollow bool) syscall.Errno
	ListXattr(c *Caller, path string, nofollow bool) ([]string, syscall.Errno)
}

// Times that Utimens understands besides points in time.
const (
	Now  posix.Time = -1
	Omit posix.Time = -2
)

// Case is a script and the errno of its last statement; those before must succeed.
type Case struct {
	Script string
	Want   syscall.Errno
	Local  string // why a local file system does not agree, if it does not
}

// Run runs all cases, each on the fresh file system that open returns. local says that it is an ordinary local one.
func Run(t *testing.T, local bool, open func(*testing.T) FS) {
	for _, group := range groups {
		t.Run(group.name, func(t *testing.T) {
			if _, ok := open(t).(Files); !ok && group.name == "data" {
				t.Skip("no file data here")
			}
			for _, c := range group.cases {
				t.Run(c.Script, func(t *testing.T) {
					if local && c.Local != "" {
						t.Skip(c.Local)
					}
					c.run(t, open(t), local)
				})
			}
		})
	}
}

// Count returns the number of cases.
func Count() (n int) {
	for _, g := range groups {
		n += len(g.cases)
	}
	return n
}

func (c *Case) run(t *testing.T, fs FS, local bool) {
	s := script{fs: fs, local: local, caller: Caller{Umask: 0o022}, marks: map[string]posix.Attr{}}
	defer s.close()
	statements := strings.Split(c.Script, ";")
	for i, line := range statements {
		got, err := s.do(strings.Fields(line))
		if err != nil {
			t.Fatalf("%s: %v", line, err)
		}
		want := syscall.Errno(0)
		if i == len(statements)-1 {
			want = c.Want
		}
		if got != want {
			t.Fatalf("%s = %v (%d), want %v (%d)", line, got, got, want, want)
		}
	}
}
