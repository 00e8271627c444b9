package posixtest

import (
	"fmt"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/model/posix"
)

// File is an open file. Its methods mirror the system calls that take an explicit offset.
type File interface {
	Read(p []byte, off int64) (int, syscall.Errno)
	Write(p []byte, off int64) (int, syscall.Errno)
	Truncate(size int64) syscall.Errno
	Allocate(mode uint32, off, n int64) syscall.Errno
	Lseek(off int64, whence int) (int64, syscall.Errno) // SEEK_DATA and SEEK_HOLE
	CopyTo(to File, off, at, n int64) (int64, syscall.Errno)
	Sync() syscall.Errno
	Size() (int64, syscall.Errno)
	Close()
}

// DataFS is an FS that also supports file I/O.
type DataFS interface {
	FS
	File(c *Caller, path string, flags int, mode posix.Mode) (File, syscall.Errno)
}

// dataCalls holds the I/O statements. They act on the current file, which stays open until the
// case ends:
//
//	use PATH FLAGS [MODE]    opens it, as open does
//	write OFF TEXT    read OFF LEN [TEXT] (_ = a zero byte)    fsync    ftruncate SIZE    fsize SIZE
//	fallocate OFF LEN [keep,punch,zero,collapse,insert]    seek data|hole OFF [WANT]
//	copy PATH OFF AT LEN [COPIED]    into another file, opened for writing, or into itself
var dataCalls = map[string]call{
	"use":       useFile,
	"write":     write,
	"read":      read,
	"fallocate": allocate,
	"seek":      seek,
	"copy":      copyRange,
	"fsize":     checkSize,
	"fsync":     func(s *script, _ []string) (syscall.Errno, error) { return s.file.Sync(), nil },
	"ftruncate": func(s *script, w []string) (syscall.Errno, error) {
		return s.file.Truncate(int64(parseInt(w[0]))), nil
	},
}

func (s *script) openFile(path, flags string, perm posix.Mode) (File, syscall.Errno) {
	f, e := s.fs.(DataFS).File(&s.caller, path, parseFlags(flags), perm)
	if e == 0 {
		s.opened = append(s.opened, f)
	}
	return f, e
}

func (s *script) close() {
	for _, f := range s.opened {
		f.Close()
	}
}

func useFile(s *script, w []string) (e syscall.Errno, _ error) {
	perm := posix.Mode(0)
	if len(w) > 2 {
		perm = parseMode(w[2])
	}
	s.file, e = s.openFile(w[0], w[1], perm)
	return e, nil
}

func write(s *script, w []string) (syscall.Errno, error) {
	n, e := s.file.Write([]byte(w[1]), int64(parseInt(w[0])))
	if e == 0 && n != len(w[1]) {
		return e, fmt.Errorf("short write of %d bytes", n)
	}
	return e, nil
}

func read(s *script, w []string) (syscall.Errno, error) {
	p := make([]byte, parseInt(w[1]))
	n, e := s.file.Read(p, int64(parseInt(w[0])))
	if got := strings.ReplaceAll(string(p[:max(n, 0)]), "\x00", "_"); e == 0 && len(w) > 2 && got != w[2] {
		return e, fmt.Errorf("got %q", got)
	}
	return e, nil
}

var allocateModes = map[string]uint32{
	"keep": unix.FALLOC_FL_KEEP_SIZE, "punch": unix.FALLOC_FL_PUNCH_HOLE, "zero": unix.FALLOC_FL_ZERO_RANGE,
	"collapse": unix.FALLOC_FL_COLLAPSE_RANGE, "insert": unix.FALLOC_FL_INSERT_RANGE,
}

func allocate(s *script, w []string) (syscall.Errno, error) {
	var m uint32
	if len(w) > 2 {
		for name := range strings.SplitSeq(w[2], ",") {
			m |= allocateModes[name]
		}
	}
	return s.file.Allocate(m, int64(parseInt(w[0])), int64(parseInt(w[1]))), nil
}

func seek(s *script, w []string) (syscall.Errno, error) {
	whence := unix.SEEK_DATA
	if w[0] == "hole" {
		whence = unix.SEEK_HOLE
	}
	off, e := s.file.Lseek(int64(parseInt(w[1])), whence)
	return e, wantNumber(e, off, w[2:])
}

func copyRange(s *script, w []string) (syscall.Errno, error) {
	to := s.file
	if w[0] != "itself" {
		var e syscall.Errno
		to, e = s.openFile(w[0], "w,creat", 0o644)
		if e != 0 {
			return e, nil
		}
	}
	n, e := s.file.CopyTo(to, int64(parseInt(w[1])), int64(parseInt(w[2])), int64(parseInt(w[3])))
	return e, wantNumber(e, n, w[4:])
}

func checkSize(s *script, w []string) (syscall.Errno, error) {
	n, e := s.file.Size()
	return e, wantNumber(e, n, w)
}

func wantNumber(e syscall.Errno, got int64, want []string) error {
	if e == 0 && len(want) > 0 && got != int64(parseInt(want[0])) {
		return fmt.Errorf("got %d", got)
	}
	return nil
}
