// Package progen generates programs of system calls from a seed. A program records its results, which must be the same
// on every POSIX file system.
package progen

import (
	"fmt"
	"hash/crc32"
	"io/fs"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/internal/model/posix"
)

const (
	oldFiles     = 20
	maxDataBytes = 10000
	maxSetTime   = 1000000 // seconds; later times come from the clock, and are not compared
)

// Program is a sequence of steps in one tree.
type Program struct {
	Results []string // one for each system call

	root  string
	rand  *rand.Rand
	step  string   // the current one
	dirs  []string // never moved or removed
	old   []string // files that were written, closed and committed before the first step; these names always exist
	turn  int      // number of calls of pickOld
	names int      // number of calls of newName
}

// ListSteps returns the names of all steps.
func ListSteps() []string { return slices.Sorted(maps.Keys(steps)) }

// Prepare creates the directory root, with the tree in which the program starts.
func Prepare(root string, seed uint64) *Program {
	p := &Program{root: root, rand: rand.New(rand.NewPCG(seed, 0)), step: "prepare"}
	p.dirs = []string{root, root + "/a", root + "/b", root + "/a/c"}
	for _, dir := range p.dirs {
		p.record("mkdir", unix.Mkdir(dir, 0o755))
	}
	for range oldFiles {
		p.old = append(p.old, p.writeNew())
	}
	for _, dir := range p.dirs {
		p.list(dir)
		p.syncDir(dir)
	}
	return p
}

// Run executes n steps that it draws from names, and returns them.
func (p *Program) Run(names []string, n int) (executed []string) {
	for range n {
		p.step = pick(p, names...)
		steps[p.step](p)
		executed = append(executed, p.step)
	}
	return executed
}

// Describe returns the names, attributes and contents of a tree.
func Describe(root string) []string {
	p := &Program{root: root, step: "describe"}
	p.record("walk", filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		p.stat(path)
		p.readXattrs(path)
		if d.Type().IsRegular() {
			p.readFile(path)
		} else if d.Type() == fs.ModeSymlink {
			p.readLink(path)
		}
		return nil
	}))
	return p.Results
}

func (p *Program) record(call string, results ...any) {
	p.Results = append(p.Results, strings.ReplaceAll(fmt.Sprint(p.step, ": ", call, " ", results), p.root, ""))
}

func pick[T any](p *Program, from ...T) T { return from[p.rand.IntN(len(from))] }

// pickOld returns the old files in turn, so that a cost of a file's first use is not spread over many steps.
func (p *Program) pickOld() string {
	p.turn++
	return p.old[p.turn%len(p.old)]
}

// pickFile returns an old file or a new one.
func (p *Program) pickFile() string { return pick(p, p.pickOld, p.writeNew)() }

// pickInode is like pickFile, but may return a new directory.
func (p *Program) pickInode() string { return pick(p, p.pickOld, p.writeNew, p.makeDir)() }

// pickContended returns one of a few nested names, which may be absent or of any type.
func (p *Program) pickContended() string {
	return pick(p, p.dirs[:2]...) + pick(p, "/x", "/y", "/x", "/y", "/x/x", "/y/x")
}

func (p *Program) newName() string {
	p.names++
	return fmt.Sprint(pick(p, p.dirs...), "/", p.names)
}

func (p *Program) drawSize() int64 { return 1 + p.rand.Int64N(maxDataBytes) }

func (p *Program) drawData(n int64) []byte {
	data := make([]byte, n)
	for i := range data {
		data[i] = byte(p.rand.Uint32())
	}
	return data
}

// drawMode leaves the owner all permissions.
func (p *Program) drawMode() uint32 { return 0o700 | p.rand.Uint32N(0o100) }

func (p *Program) drawACL() []byte {
	return posix.ACL{
		{Tag: posix.ACLUserObj, Perm: 7},
		{Tag: posix.ACLUser, Perm: uint16(p.rand.IntN(8)), ID: uint32(os.Getuid())},
		{Tag: posix.ACLGroupObj, Perm: uint16(p.rand.IntN(8))},
		{Tag: posix.ACLMask, Perm: uint16(p.rand.IntN(8))},
		{Tag: posix.ACLOther, Perm: uint16(p.rand.IntN(8))},
	}.Bytes()
}

// withFile opens path, calls each of uses if that succeeds, and closes it.
func (p *Program) withFile(path string, flags int, uses ...func(fd int)) {
	fd, err := unix.Open(path, flags|unix.O_CLOEXEC, 0o666)
	p.record("open", path, flags, err)
	if err != nil {
		return
	}
	for _, use := range uses {
		use(fd)
	}
	p.record("close", unix.Close(fd))
}

// withNew is like withFile for a new file with some data, and returns its path.
func (p *Program) withNew(uses ...func(fd int)) string {
	path := p.newName()
	p.withFile(path, unix.O_CREAT|unix.O_RDWR, slices.Insert(uses, 0, p.write)...)
	return path
}

func (p *Program) writeNew() string {
	path := p.newName()
	p.withFile(path, unix.O_CREAT|unix.O_WRONLY, p.write)
	return path
}

func (p *Program) makeDir() string {
	path := p.newName()
	p.record("mkdir", path, unix.Mkdir(path, p.drawMode()))
	return path
}

func (p *Program) write(fd int) {
	n, err := unix.Write(fd, p.drawData(p.drawSize()))
	p.record("write", n, err)
}

func (p *Program) read(fd int) {
	buf := make([]byte, 4*maxDataBytes)
	n, err := unix.Pread(fd, buf, 0)
	p.record("pread", n, err, crc32.ChecksumIEEE(buf[:max(n, 0)]))
}

func (p *Program) readFile(path string) { p.withFile(path, unix.O_RDONLY, p.read) }

func (p *Program) readLink(path string) {
	target, err := os.Readlink(path)
	p.record("readlink", target, err)
}

func (p *Program) sync(fd int) { p.record("fsync", pick(p, unix.Fsync, unix.Fdatasync)(fd)) }

func (p *Program) syncDir(path string) { p.withFile(path, unix.O_DIRECTORY, p.sync) }

func (p *Program) extend(fd int) {
	p.record("ftruncate", unix.Ftruncate(fd, 2*maxDataBytes+p.drawSize()))
}

func (p *Program) seek(fd int, off int64, whence int) {
	found, err := unix.Seek(fd, off, whence)
	p.record("lseek", off, whence, found, err)
}

func (p *Program) rename(from, to string, flags uint) {
	p.record("rename", from, to, flags, unix.Renameat2(unix.AT_FDCWD, from, unix.AT_FDCWD, to, flags))
}

func (p *Program) stat(path string) {
	var st unix.Stat_t
	err := unix.Lstat(path, &st)
	if st.Mode&unix.S_IFMT == unix.S_IFDIR {
		// These differ between local file systems.
		st.Size = 0
		st.Nlink = 0
	}
	p.record("lstat", path, err, st.Mode, st.Nlink, st.Uid, st.Gid, st.Size, min(st.Mtim.Sec, maxSetTime))
}

func (p *Program) list(dir string) {
	entries, err := os.ReadDir(dir)
	p.record("readdir", dir, entries, err)
}

func (p *Program) readXattrs(path string) {
	buf := make([]byte, 4096)
	n, err := unix.Llistxattr(path, buf)
	p.record("listxattr", path, err)
	for _, name := range slices.Sorted(strings.SplitSeq(string(buf[:max(n, 0)]), "\x00")) {
		if name != "" && name != "security.selinux" {
			n, err := unix.Lgetxattr(path, name, buf)
			p.record("getxattr", name, buf[:max(n, 0)], err)
		}
	}
}

// withMapping maps the first byte of a file.
func (p *Program) withMapping(fd, protection int, use func(data []byte)) {
	data, err := unix.Mmap(fd, 0, 1, protection, unix.MAP_SHARED)
	p.record("mmap", err)
	if err == nil {
		use(data)
		p.record("munmap", unix.Munmap(data))
	}
}

func (p *Program) flock(how int) func(fd int) {
	return func(fd int) { p.record("flock", how, unix.Flock(fd, how)) }
}

func (p *Program) lockRanges(fd int) {
	set := pick(p, unix.F_SETLK, unix.F_SETLKW, unix.F_OFD_SETLK)
	query := unix.Flock_t{Type: unix.F_WRLCK}
	err := unix.FcntlFlock(uintptr(fd), unix.F_GETLK, &query)
	p.record("getlk", query.Type, err)
	for _, kind := range []int16{unix.F_RDLCK, unix.F_WRLCK, unix.F_UNLCK} {
		l := unix.Flock_t{Type: kind, Start: p.drawSize(), Len: p.drawSize()}
		p.record("setlk", l, unix.FcntlFlock(uintptr(fd), set, &l))
	}
}

func (p *Program) copyFile(source string) {
	p.withFile(source, unix.O_RDONLY, func(from int) {
		p.withFile(p.newName(), unix.O_CREAT|unix.O_WRONLY, func(to int) {
			for range 2 { // like cp, which continues until it gets 0
				n, err := unix.CopyFileRange(from, nil, to, nil, 1<<30, 0)
				p.record("copy_file_range", n, err)
			}
		})
	})
}
